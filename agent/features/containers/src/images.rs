//! Remembers the labels by which images could choose the namespaces of their containers.
//!
//! A runtime reports the labels of a container and of its image as one map, so only the image shows which are the
//! container's own. But a container can outlive its image, for example after `docker rmi --force`. The ID of an image is a
//! hash of its content, so an entry never becomes outdated.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::ContainerDescription;
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{DataFile, IMAGES, json};

use crate::api::{ContainerDetails, ImageDetails, parse_object};
use weave_container_records::rules::{concerns_namespace, named_namespace};

/// Limits the file on a node that builds images all day. The oldest entry makes room.
const MAX_IMAGES: usize = 4096;

/// The images that containers of this node have used. Clones share them.
#[derive(Debug, Clone)]
pub struct Images {
    file: DataFile,
    /// Locked while the file is written.
    known: Arc<Mutex<Known>>,
}

#[derive(Debug)]
struct Known {
    /// The oldest first.
    images: VecDeque<Image>,
    is_saved: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Image {
    id: String,
    labels: ContainerLabels,
}

/// A container as its runtime reports it.
#[derive(Clone, Copy)]
pub(super) struct Reported<'a> {
    pub(super) name: Option<&'a str>,
    /// Empty for a container of podman that has no image.
    pub(super) image_id: &'a str,
    pub(super) labels: &'a ContainerLabels,
}

impl<'a> From<&'a ContainerDetails> for Reported<'a> {
    fn from(details: &'a ContainerDetails) -> Self {
        Self { name: details.plain_name(), image_id: &details.image, labels: &details.config.labels }
    }
}

impl Images {
    /// Reads the file. The status reports an unreadable one.
    pub fn load(data_dir: &Path, notes: &Notes) -> Self {
        let file = IMAGES.at(data_dir).reporting_to(notes);
        let known = Known { images: file.load(json).unwrap_or_default(), is_saved: true };
        Self { file, known: Arc::new(Mutex::new(known)) }
    }

    /// Describes a container. `inspect` asks the runtime for its image, and is awaited only if that is needed.
    pub(super) async fn describe(
        &self,
        container: Reported<'_>,
        inspect: impl Future<Output = Result<Option<Value>>>,
    ) -> Result<ContainerDescription> {
        let Reported { name, image_id, labels } = container;
        let of_image = if image_id.is_empty() || named_namespace(labels).is_none() {
            Some(ContainerLabels::new())
        } else {
            self.labels(image_id, inspect)
                .await
                .with_context(|| format!("cannot inspect image {image_id}"))?
        };
        let inherited = of_image.iter().flatten().filter(|&(key, value)| labels.get(key) == Some(value));
        Ok(ContainerDescription {
            name: name.map(str::to_owned),
            labels: labels.clone(),
            of_image: inherited.map(|(key, _)| key.clone()).collect(),
            has_unknown_image: of_image.is_none(),
        })
    }

    /// Returns the labels of an image. `None` if neither this node nor the runtime knows it.
    async fn labels(
        &self,
        id: &str,
        inspect: impl Future<Output = Result<Option<Value>>>,
    ) -> Result<Option<ContainerLabels>> {
        let find = |known: &Known| known.images.iter().find(|it| it.id == id).map(|it| it.labels.clone());
        let mut labels = find(&*self.known.lock().await);
        if labels.is_none() {
            labels = parse_object::<ImageDetails>(inspect.await?)?.map(|details| details.config.labels);
        }
        let Some(mut labels) = labels else { return Ok(None) };
        labels.retain(|key, _| concerns_namespace(key));

        let mut known = self.known.lock().await;
        if find(&known).is_none() {
            if known.images.len() >= MAX_IMAGES {
                known.images.pop_front();
            }
            known.images.push_back(Image { id: id.to_owned(), labels: labels.clone() });
            known.is_saved = false;
        }
        if !known.is_saved {
            // The status shows a failure, and the next container retries.
            known.is_saved = self.file.write_json_async(&known.images).await.is_ok();
        }
        Ok(Some(labels))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_proto::labels::NAMESPACE_LABEL;

    use super::*;
    use weave_container_records::rules::{Unidentified, without_namespace_of_image};

    #[tokio::test]
    async fn deleted_image_changes_no_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let labels = ContainerLabels::from([(NAMESPACE_LABEL.to_owned(), "shop".to_owned())]);
        // Each call stands for another run of the agent.
        let namespace = async |image_id: &str, response: Option<Value>| {
            let images = Images::load(dir.path(), &Notes::default());
            let container = Reported { name: None, image_id, labels: &labels };
            let description = images.describe(container, async { Ok(response) }).await.unwrap();
            without_namespace_of_image(&description).map(|own| named_namespace(&own).unwrap())
        };
        for (id, of_image, expected) in [
            ("plain", json!({}), Ok("shop".to_owned())),
            ("labelled", json!(labels), Err(Unidentified::NamespaceOfImage)),
        ] {
            assert_eq!(namespace(id, None).await, Err(Unidentified::UnknownImage));
            assert_eq!(namespace(id, Some(json!({"Config": {"Labels": of_image}}))).await, expected);
            assert_eq!(namespace(id, None).await, expected);
        }
    }
}
