//! Opens the TCP connection to a target, through an HTTP proxy if the environment names one (CONNECT, RFC
//! 9110, section 9.3.6).
//!
//! The proxy's URL may contain a password, so no error repeats it.

mod error;
mod logins;
mod response;

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use url::Url;
use weave_proto::Cidr;
use weave_topology::Target;
use zeroize::Zeroizing;

pub use self::error::TunnelError;
pub use self::logins::ProxyLogins;
use self::response::{Status, read_status};

/// Why [`ProxySettings::connect`] failed.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// No proxy applies, and the connection to the target failed.
    #[error(transparent)]
    Direct(std::io::Error),
    /// The proxy's URL is invalid.
    #[error(
        "HTTPS_PROXY is unusable ({0}): write http://USER:PASSWORD@HOST:PORT, and %40 for an @ in the password"
    )]
    Url(ProxyUrlError),
    /// The proxy does not answer, or refuses.
    #[error("proxy {proxy}: {error}")]
    Tunnel {
        /// The proxy's host and port.
        proxy: String,
        /// The system's error, or the proxy's refusal.
        error: TunnelError,
    },
}

/// Why a text is not the URL of a proxy. The message does not repeat the text, which may contain a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum ProxyUrlError {
    #[error(transparent)]
    Syntax(url::ParseError),
    #[error("the agent supports only proxies with http://")]
    Scheme,
    #[error("it has more than a host and a port")]
    Path,
    #[error("it has no host")]
    NoHost,
}

/// The values of `HTTPS_PROXY` and `NO_PROXY`. They are checked only when the agent needs the proxy, because
/// a node may have them for other programs.
#[derive(Clone, Default)]
pub struct ProxySettings {
    /// The proxy's URL. Empty if there is no proxy.
    pub url: String,
    /// The hosts to dial without the proxy, separated by commas: domains, addresses, networks, or `*` for
    /// all.
    pub exceptions: String,
    /// Delays logins after a refused password. All users of the proxy in one agent must share it.
    pub logins: ProxyLogins,
}

/// Compares what the operator has configured.
impl PartialEq for ProxySettings {
    fn eq(&self, other: &Self) -> bool {
        let Self { url, exceptions, logins: _ } = self;
        *url == other.url && *exceptions == other.exceptions
    }
}

impl Eq for ProxySettings {}

impl fmt::Debug for ProxySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(not shown)")
    }
}

impl ProxySettings {
    /// Returns a connection that leads to the target, directly unless the proxy applies.
    ///
    /// # Errors
    /// Returns an error if the target or the proxy does not answer, or if the proxy refuses.
    pub async fn connect(&self, target: &Target) -> Result<TcpStream, ProxyError> {
        if !self.applies_to(target) {
            return TcpStream::connect(target.authority()).await.map_err(ProxyError::Direct);
        }

        let proxy = Proxy::parse(&self.url).map_err(ProxyError::Url)?;
        let tunnel = proxy.tunnel(target, &self.logins).await;
        tunnel.map_err(|error| ProxyError::Tunnel { proxy: proxy.authority, error })
    }

    /// Returns the address of the proxy, if there is a valid one. [`Self::connect`] reports an invalid URL.
    pub fn address(&self) -> Option<Target> {
        Proxy::parse(&self.url).ok()?.authority.parse().ok()
    }

    /// Returns whether there is a proxy, and no exception names the target.
    pub fn applies_to(&self, target: &Target) -> bool {
        let mut exceptions = self.exceptions.split([',', ' ']).filter(|item| !item.is_empty());
        let has_proxy = !self.url.trim().is_empty();
        has_proxy && !exceptions.any(|exception| is_exempt(target, exception))
    }
}

/// Returns whether an item of `NO_PROXY` names the target. A domain also names its subdomains.
fn is_exempt(target: &Target, exception: &str) -> bool {
    if exception == "*" || exception.eq_ignore_ascii_case(&target.authority()) {
        return true;
    }
    if let Some(address) = target.ip() {
        return exception.parse() == Ok(address)
            || exception.parse().is_ok_and(|network: Cidr| network.contains(address));
    }

    let domain = exception.trim_start_matches('*').trim_matches('.').to_ascii_lowercase();
    let Some(name) = target.name() else { return false };
    let name = name.trim_end_matches('.');
    name.strip_suffix(&domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg_attr(test, derive(Debug, PartialEq, Eq))]
struct Proxy {
    /// The host and the port.
    authority: String,
    /// The user and the password, encoded for the scheme Basic (RFC 7617).
    credentials: Option<Zeroizing<String>>,
}

impl Proxy {
    fn parse(text: &str) -> Result<Self, ProxyUrlError> {
        let text = text.trim();
        let scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{text}")).map_err(ProxyUrlError::Syntax)?;
        if url.scheme() != "http" {
            return Err(ProxyUrlError::Scheme);
        }
        // An unescaped `/`, `?` or `#` in the password ends the URL's authority early. The user and the start
        // of the password would then pass for the host and the port, which errors show.
        if url.path() != "/" || url.query().is_some() || url.fragment().is_some() {
            return Err(ProxyUrlError::Path);
        }
        let host = url.host_str().ok_or(ProxyUrlError::NoHost)?;
        let port = url.port_or_known_default().ok_or(ProxyUrlError::NoHost)?;

        Ok(Self { authority: format!("{host}:{port}"), credentials: basic_credentials(&url) })
    }

    /// Sends CONNECT, and returns the status of the response.
    async fn request(&self, to: &str) -> Result<(Status, TcpStream), TunnelError> {
        let mut stream = TcpStream::connect(&self.authority).await?;
        let mut request = Zeroizing::new(format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n"));
        if let Some(credentials) = &self.credentials {
            request.extend(["Proxy-Authorization: Basic ", credentials.as_str(), "\r\n"]);
        }
        request.push_str("\r\n");

        stream.write_all(request.as_bytes()).await?;
        Ok((read_status(&mut stream).await?, stream))
    }

    async fn tunnel(&self, target: &Target, logins: &ProxyLogins) -> Result<TcpStream, TunnelError> {
        let to = target.authority();
        let request = self.request(&to);
        let (status, stream) =
            if self.credentials.is_some() { logins.attempt(request).await? } else { request.await? };

        match status {
            Status::TunnelOpen => Ok(stream),
            Status::LoginRefused(status) => Err(TunnelError::LoginRequired { status }),
            Status::Forbidden => Err(TunnelError::Forbidden { to }),
            Status::Other(status) => Err(TunnelError::Status { status, to }),
        }
    }
}

/// Returns the URL's user and password, encoded for the scheme Basic. `None` if the URL has no user.
fn basic_credentials(url: &Url) -> Option<Zeroizing<String>> {
    if url.username().is_empty() {
        return None;
    }
    // A user without a password logs in with an empty one.
    let login = Zeroizing::new(format!("{}:{}", url.username(), url.password().unwrap_or_default()));
    let decoded = Zeroizing::new(Vec::from_iter(percent_decode_str(&login)));
    Some(Zeroizing::new(STANDARD.encode(&*decoded)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_gives_the_address_and_the_decoded_credentials() {
        let proxy = |authority: &str, credentials: Option<&str>| {
            Ok(Proxy {
                authority: authority.to_owned(),
                credentials: credentials.map(|it| Zeroizing::new(STANDARD.encode(it))),
            })
        };
        assert_eq!(Proxy::parse(" proxy.example:3128 "), proxy("proxy.example:3128", None));
        assert_eq!(Proxy::parse("HTTP://[fd00::1]/"), proxy("[fd00::1]:80", None));
        assert_eq!(
            Proxy::parse("http://ann:p%40ss%2F@10.0.0.1:8080"),
            proxy("10.0.0.1:8080", Some("ann:p@ss/"))
        );
    }

    #[test]
    fn error_never_repeats_the_password() {
        for url in [
            "https://ann:hunter2@proxy",
            "socks5://ann:hunter2@proxy",
            "http://ann:hunter2",
            "ann:12/hunter2@proxy",
        ] {
            let error = ProxyError::Url(Proxy::parse(url).unwrap_err()).to_string();
            assert!(
                error.starts_with("HTTPS_PROXY") && !error.contains("hunter2") && !error.contains("ann"),
                "{error}"
            );
        }
    }

    #[test]
    fn exceptions_name_domains_addresses_and_networks() {
        let uses_proxy = |exceptions: &str, target: &str| {
            let settings = ProxySettings {
                url: "proxy:3128".to_owned(),
                exceptions: exceptions.to_owned(),
                ..ProxySettings::default()
            };
            settings.applies_to(&format!("tcp://{target}:443").parse().unwrap())
        };
        for exceptions in
            ["*", "example.com", "localhost, .Example.com", "*.example.com", "hub.example.com:443"]
        {
            assert!(!uses_proxy(exceptions, "hub.example.com"), "{exceptions}");
        }
        assert!(["", "ample.com", ".", "10.0.0.0/8"].into_iter().all(|it| uses_proxy(it, "hub.example.com")));
        assert!(!uses_proxy("10.0.0.0/8", "10.1.2.3") && !uses_proxy("a,10.1.2.3", "10.1.2.3"));
        assert!(uses_proxy("2.3", "10.1.2.3"));
    }
}
