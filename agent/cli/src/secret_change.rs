//! Decides on the next step of `kubectl weave change-secret`.
//!
//! The Secret holds the whole state, so an interrupted change can continue on any machine. Each step writes
//! the list of secrets and the annotation `STEP-FINGERPRINT` at once. If another program writes the list, the
//! fingerprint no longer matches.

use anyhow::{Context as _, Result, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use weave_links::{Secrets, list_fingerprint};
use weave_manifests::mesh_secret::{self, KEY, NAME};
use zeroize::{Zeroize as _, Zeroizing};

/// The annotation with the last [`Step`]. The plugin `deploy/kubectl-weave` writes it.
const ANNOTATION: &str = "weave-net/secret-step";

/// The field managers that write once, and never restore a value. The API server calls the agents `unknown`.
const ONE_TIME_WRITERS: [&str; 5] =
    ["unknown", "kubectl-create", "kubectl-edit", "kubectl-patch", "kubectl-replace"];

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The manual's section on rotating the secret without the plugin.
const ROTATION_GUIDE: &str = "docs/tasks/kubernetes/rotate-secret.md#a-secret-that-another-program-manages";

/// The step that was last written to the Secret. Its number is a part of the annotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    NotStarted = 0,
    /// The new secret follows the old one, so agents accept both.
    NewAccepted = 1,
    /// The new secret is first, so agents use it.
    NewUsed = 2,
    OldRemoved = 3,
}

impl Step {
    /// The steps that an annotation can name, in their order.
    const WRITTEN: [Self; 3] = [Self::NewAccepted, Self::NewUsed, Self::OldRemoved];

    fn annotation(self, fingerprint: u64) -> String {
        format!("{}-{fingerprint}", self as u8)
    }
}

/// What to do if another program manages the Secret, or has edited it during the change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OtherWriters {
    Overrule,
    /// If such a program restores the old secret after [`Step::OldRemoved`], the mesh is split until all
    /// agents have read it.
    Refuse,
}

/// The Secret before or during a change.
pub(crate) struct SecretChange {
    metadata: ObjectMeta,
    secrets: Secrets,
    /// What an agent reports once it uses the Secret's present list.
    pub(crate) fingerprint: u64,
}

impl SecretChange {
    pub(crate) fn new(object: Secret) -> Result<Self> {
        let text = mesh_secret::read(&object)?.with_context(|| {
            format!("the Secret {NAME} is empty: if the agents have a --secret-file, follow {ROTATION_GUIDE}")
        })?;
        let secrets = Secrets::from_lines(&text, NAME)?;
        Ok(Self { fingerprint: list_fingerprint(&secrets)?, secrets, metadata: object.metadata })
    }

    /// Returns the step that was written last. Overruling an edit begins the change again.
    pub(crate) fn last_step(&self, other_writers: OtherWriters) -> Result<Step> {
        if other_writers == OtherWriters::Refuse
            && let Some(manager) = self.manager()
        {
            bail!(
                "{manager} manages the Secret {NAME}, and may restore the old secret: follow {ROTATION_GUIDE}, or add --force if it \
                 no longer does"
            );
        }

        let Some(mark) = self.annotation(ANNOTATION) else { return Ok(Step::NotStarted) };
        match Step::WRITTEN.into_iter().find(|step| *mark == step.annotation(self.fingerprint)) {
            Some(step) => Ok(step),
            None if other_writers == OtherWriters::Overrule => Ok(Step::NotStarted),
            None => bail!(
                "the Secret {NAME} was edited during the change: if a program manages it, follow {ROTATION_GUIDE}; \
                 otherwise add --force to begin again"
            ),
        }
    }

    fn annotation(&self, key: &str) -> Option<&String> {
        self.metadata.annotations.as_ref()?.get(key)
    }

    /// Returns the object or program that keeps the list at a value of its own.
    fn manager(&self) -> Option<String> {
        if let Some(owner) = self.metadata.owner_references.iter().flatten().next() {
            return Some(format!("the {} {}", owner.kind, owner.name));
        }
        // A manifest that repeats the present list does not become its field manager.
        let applied = self.annotation(LAST_APPLIED);
        if applied.is_some_and(|manifest| manifest.contains(&format!("\"{KEY}\":"))) {
            return Some("a manifest of `kubectl apply`".to_owned());
        }

        let entries = self.metadata.managed_fields.iter().flatten();
        entries
            .filter(|entry| entry.fields_v1.as_ref().is_some_and(|fields| manages_list(&fields.0)))
            .filter_map(|entry| entry.manager.clone())
            .find(|manager| !ONE_TIME_WRITERS.contains(&manager.as_str()))
    }

    /// Returns what the plugin writes after `last_step`: the words
    /// `RESOURCE-VERSION ANNOTATION LIST-IN-BASE64`. After [`Step::OldRemoved`], there is only the first word.
    pub(crate) fn next_write(&self, last_step: Step) -> Result<Zeroizing<String>> {
        let version = self.metadata.resource_version.clone().context("the Secret has no resourceVersion")?;
        let present = self.secrets.to_lines();
        let new_secret;
        let mut lines: Vec<_> = present.split_inclusive('\n').collect();
        let next_step = match last_step {
            Step::NotStarted => {
                new_secret = weave_links::random_secret();
                lines.push(new_secret.as_str());
                Step::NewAccepted
            }
            Step::NewAccepted => {
                lines.rotate_right(1);
                Step::NewUsed
            }
            Step::NewUsed => {
                lines.truncate(1);
                Step::OldRemoved
            }
            Step::OldRemoved => return Ok(Zeroizing::new(version)),
        };

        let list = Zeroizing::new(lines.concat());
        let fingerprint = list_fingerprint(&Secrets::from_lines(&list, "the list with the new secret")?)?;
        // `ByteString` is serialised as a JSON string in Base64.
        let mut bytes = ByteString(list.as_bytes().to_vec());
        let base64 = serde_json::to_string(&bytes).map(Zeroizing::new);
        bytes.0.zeroize();
        let annotation = next_step.annotation(fingerprint);
        Ok(Zeroizing::new([version.as_str(), annotation.as_str(), base64?.trim_matches('"')].join(" ")))
    }
}

/// Returns whether an entry of `managedFields` includes the list of secrets. Kubernetes gives these entries
/// no schema.
fn manages_list(fields: &serde_json::Value) -> bool {
    let field = format!("f:{KEY}");
    fields["f:data"].get(&field).is_some() || fields["f:stringData"].get(&field).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The list with the one secret "old".
    const OLD: &str = "b2xkCg==";

    fn stored(mut metadata: Value, list: &str) -> SecretChange {
        metadata["resourceVersion"] = json!("7");
        let object = json!({ "metadata": metadata, "data": { KEY: list } });
        SecretChange::new(serde_json::from_value(object).unwrap()).unwrap()
    }

    #[test]
    fn each_step_follows_from_the_stored_secret_alone() {
        let mut change = stored(json!({}), OLD);
        let (mut lists, mut fingerprints) = (Vec::new(), Vec::new());
        let mut step = Step::NotStarted;
        for next_step in Step::WRITTEN {
            let write = change.next_write(step).unwrap();
            let words: Vec<_> = write.split(' ').collect();
            change = stored(json!({ "annotations": { ANNOTATION: words[1] } }), words[2]);
            assert_eq!(change.last_step(OtherWriters::Refuse).unwrap(), next_step);
            step = next_step;
            lists.push(change.secrets.to_lines().to_string());
            fingerprints.push(change.fingerprint);
        }
        let new = &lists[2];
        assert_eq!(lists[..2], [format!("old\n{new}"), format!("{new}old\n")]);
        assert_ne!(fingerprints[0], fingerprints[1]);
        assert_eq!(change.next_write(Step::OldRemoved).unwrap().as_str(), "7");
    }

    #[test]
    fn secret_that_another_program_writes_needs_force() {
        let of_helm = |fields| json!({ "managedFields": [{ "manager": "helm", "fieldsV1": fields }] });
        let owner = json!({ "apiVersion": "v1", "kind": "SealedSecret", "name": "mesh", "uid": "1" });
        for (metadata, reason) in [
            (of_helm(json!({ "f:data": { "f:secrets": {} } })), "helm manages"),
            (json!({ "annotations": { LAST_APPLIED: r#"{"data":{"secrets":""}}"# } }), "a manifest"),
            (json!({ "ownerReferences": [owner] }), "the SealedSecret mesh manages"),
            (json!({ "annotations": { ANNOTATION: "2-1234" } }), "was edited"),
        ] {
            let change = stored(metadata, OLD);
            assert!(
                change.last_step(OtherWriters::Refuse).unwrap_err().to_string().contains(reason),
                "{reason}"
            );
            assert_eq!(change.last_step(OtherWriters::Overrule).unwrap(), Step::NotStarted);
        }
        // The chart creates the Secret without a list.
        assert_eq!(
            stored(of_helm(json!({ "f:type": {} })), OLD).last_step(OtherWriters::Refuse).unwrap(),
            Step::NotStarted
        );
    }
}
