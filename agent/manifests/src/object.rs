//! Converts one document to the parts of it on which network policies depend.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weave_policy::v1::{Namespace, Node, ObjectMeta, OwnerReference, Pod, Service};
use weave_policy::{ObjectName, Policy, Problem, WorkloadRef};

use super::error::ObjectError;
use super::fields::{Refuse, refuse_other_fields, refuse_other_value, typed};
use super::kinds::ObjectKind;

/// The parts of an object on which answers depend.
#[derive(Debug, PartialEq)]
pub(super) enum Object {
    Pod(weave_policy::Pod),
    /// A workload that has this controller, such as a ReplicaSet with its Deployment. The controller's pod
    /// stands for both.
    Controlled(WorkloadRef),
    Namespace(weave_policy::Labels),
    Node(weave_policy::Node),
    Service(Box<Service>),
    Policy(Policy, Vec<Problem>),
}

/// Returns an object with its name. `kind_name` is the kind as the manifest spells it.
pub(super) fn convert(
    mut object: Value,
    kind_name: &str,
    kind: ObjectKind,
) -> Result<(ObjectName, Object), ObjectError> {
    refuse_other_fields(&object, &[], &["apiVersion", "kind", "metadata", "spec", "status"])?;
    let full_name = check_and_complete_metadata(&mut object)?;
    let name = if kind.has_namespace() {
        full_name
    } else {
        // As in Kubernetes, such objects have the empty namespace.
        ObjectName { namespace: "".into(), ..full_name }
    };
    if kind.is_core() {
        refuse_other_value(&object, "apiVersion", "v1")?;
        refuse_other_value(&object, "kind", kind_name)?;
    }

    let converted = match kind {
        ObjectKind::Pod => {
            let pod: Pod = typed(&object, &[], Refuse::Misspelt)?;
            Object::Pod(weave_policy::Pod::from(&pod))
        }
        ObjectKind::Node => {
            let node: Node = typed(&object, &[], Refuse::Misspelt)?;
            Object::Node(weave_policy::Node::from(&node))
        }
        ObjectKind::Namespace => {
            let namespace: Namespace = typed(&object, &[], Refuse::Misspelt)?;
            Object::Namespace(namespace.metadata.labels.unwrap_or_default().into())
        }
        ObjectKind::Service => {
            let service: Service = typed(&object, &[], Refuse::Misspelt)?;
            Object::Service(Box::new(service.trimmed()))
        }
        ObjectKind::NetworkPolicy => {
            let (policy, problems) = Policy::from_network_policy(&typed_policy(&object)?);
            Object::Policy(policy, problems)
        }
        ObjectKind::ClusterNetworkPolicy => {
            let (policy, problems) = Policy::from_cluster_network_policy(&typed_policy(&object)?);
            Object::Policy(policy, problems)
        }
        ObjectKind::Workload(template) => workload(&object, kind_name, template)?,
    };
    Ok((name, converted))
}

/// Converts the metadata and the spec of a policy. Every unknown field in them is an error.
fn typed_policy<T: DeserializeOwned>(object: &Value) -> Result<T, ObjectError> {
    let parts = json!({ "metadata": object["metadata"], "spec": object["spec"] });
    typed(&parts, &[], Refuse::All)
}

/// Checks the metadata, and writes the name and the namespace into it. They default to `generateName` and to
/// `default`.
fn check_and_complete_metadata(object: &mut Value) -> Result<ObjectName, ObjectError> {
    // All kinds have the same metadata, and a Namespace needs nothing else.
    let part = json!({ "metadata": object["metadata"] });
    let metadata = typed::<Namespace>(&part, &[], Refuse::All)?.metadata;
    let name = metadata.name.or(metadata.generate_name).filter(|name| !name.is_empty());
    let name = name.ok_or(ObjectError::NoName)?;

    let namespace = namespace(object).unwrap_or("default").to_owned();
    if !namespace.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-') {
        return Err(ObjectError::InvalidNamespace(namespace));
    }

    object["metadata"]["name"] = name.as_str().into();
    object["metadata"]["namespace"] = namespace.as_str().into();
    Ok(ObjectName::new(&namespace, &name))
}

/// Returns a pod of a workload, or the object that controls the workload.
fn workload(object: &Value, kind: &str, template_path: &[&str]) -> Result<Object, ObjectError> {
    // `check_and_complete_metadata` has refused unknown fields already.
    let metadata: ObjectMeta = typed(object, &["metadata"], Refuse::Nothing)?;
    let mut owners = metadata.owner_references.into_iter().flatten();
    if let Some(owner) = owners.find(|owner| owner.controller == Some(true)) {
        return Ok(Object::Controlled(WorkloadRef::new(&owner.name, &owner.kind)));
    }

    refuse_other_fields(object, template_path, &["metadata", "spec"])?;
    let template: Pod = typed(object, template_path, Refuse::Misspelt)?;
    let owner = OwnerReference {
        kind: kind.to_owned(),
        name: metadata.name.clone().unwrap_or_default(),
        controller: Some(true),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        name: metadata.name,
        namespace: metadata.namespace,
        labels: template.metadata.labels,
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    Ok(Object::Pod((&Pod { metadata, spec: template.spec, status: None }).into()))
}

/// Returns the namespace that an object names. Templates often print an empty one.
pub(super) fn namespace(object: &Value) -> Option<&str> {
    object["metadata"]["namespace"].as_str().filter(|namespace| !namespace.is_empty())
}
