//! The Secret that holds the mesh secret in Kubernetes. Its value has the format of `--secret-file`.

use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};
use weave_links::{SecretError, Secrets};
use weave_os::text;
use zeroize::Zeroizing;

pub const NAME: &str = "weave-net-secret";
pub const KEY: &str = "secrets";

/// Why the Secret's value cannot be used. The text never contains that value.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read the key {KEY} of the Secret {NAME}: {0}")]
    Encoding(std::io::Error),
    #[error("{0}")]
    Malformed(SecretError),
}

/// Returns the secrets in the object, in the form of the file. `None` if the object lacks [`KEY`].
pub fn read(object: &Secret) -> Result<Option<Zeroizing<String>>, ReadError> {
    let origin = format!("the key {KEY} of the Secret {NAME}");
    let Some(value) = object.data.as_ref().and_then(|data| data.get(KEY)) else { return Ok(None) };
    let text = Zeroizing::new(text::decode(value.0.clone()).map_err(ReadError::Encoding)?);
    // Parsing only validates the text. Callers get it as it is written.
    Secrets::from_lines(&text, &origin).map_err(ReadError::Malformed)?;
    Ok(Some(text))
}

/// Returns the fields that store `text` in the Secret, for a request to the API server.
pub fn content(text: &str) -> Value {
    json!({ "stringData": { KEY: text } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(value: Option<&str>) -> Secret {
        let value = value.map(|value| (KEY.to_owned(), k8s_openapi::ByteString(value.as_bytes().to_vec())));
        Secret { data: Some(value.into_iter().collect()), ..Secret::default() }
    }

    #[test]
    fn error_for_a_malformed_secret_does_not_contain_it() {
        assert_eq!(read(&with(None)).unwrap(), None);
        assert!(read(&with(Some("# nothing\n"))).unwrap_err().to_string().contains(NAME));
        let long = "hunter2".repeat(1000);
        assert!(!read(&with(Some(&long))).unwrap_err().to_string().contains("hunter2"));
        assert_eq!(read(&with(Some("old\nnew\n"))).unwrap().unwrap().as_str(), "old\nnew\n");
    }

    #[test]
    fn secret_from_a_file_in_any_encoding_is_read() {
        for bytes in text::encodings("sesame\n") {
            let data = Some([(KEY.to_owned(), k8s_openapi::ByteString(bytes))].into());
            assert_eq!(text::trim(&read(&Secret { data, ..Secret::default() }).unwrap().unwrap()), "sesame");
        }
    }
}
