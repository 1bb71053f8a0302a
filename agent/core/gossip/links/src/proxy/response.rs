//! Reads the response of an HTTP proxy to CONNECT.

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;

use super::error::TunnelError;

/// The longest header of a proxy's response, in bytes.
const MAX_RESPONSE: u64 = 16 * 1024;
/// The most fields in that header. A proxy sends only a few.
const MAX_HEADER_FIELDS: usize = 64;

/// What the status code of a response means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// The proxy refuses the target.
    Forbidden,
    /// The login is missing or wrong. The proxy has sent this code.
    LoginRefused(u16),
    /// Any other code.
    Other(u16),
    TunnelOpen,
}

impl From<u16> for Status {
    fn from(code: u16) -> Self {
        match code {
            200..300 => Self::TunnelOpen,
            // The standard code is 407. tinyproxy answers a wrong password with 401.
            401 | 407 => Self::LoginRefused(code),
            403 => Self::Forbidden,
            _ => Self::Other(code),
        }
    }
}

/// Reads the header of a response, and returns its status. No byte of the tunnel is lost, because in TLS the
/// client sends first.
pub(super) async fn read_status(stream: &mut TcpStream) -> Result<Status, TunnelError> {
    let mut reader = BufReader::new(stream.take(MAX_RESPONSE));
    let mut header = Vec::new();
    while reader.read_until(b'\n', &mut header).await? > 0 {
        let mut fields = [httparse::EMPTY_HEADER; MAX_HEADER_FIELDS];
        let mut response = httparse::Response::new(&mut fields);
        match (response.parse(&header), response.code) {
            (Ok(httparse::Status::Complete(_)), Some(code)) => return Ok(Status::from(code)),
            (Ok(_), _) => {}
            (Err(error), _) => {
                tracing::debug!(%error, "the proxy's response is not HTTP");
                break;
            }
        }
    }
    Err(TunnelError::NoResponse)
}
