//! Limits the logins with a password that the proxy refuses.
//!
//! A proxy often checks passwords at a directory, which locks the account after about ten failures. If all
//! nodes share that account, one node with an old password would cut off all others.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use weave_os::sync::lock;

use super::error::TunnelError;
use super::response::Status;

/// The delays after refusals in a row. The first is short, because a proxy also refuses while its directory
/// is down. The last one repeats. It exceeds the half hour after which directories usually forget failures.
const DELAYS: [Duration; 3] =
    [Duration::from_secs(30), Duration::from_secs(5 * 60), Duration::from_secs(35 * 60)];
/// How long a login holds up the next one. A proxy refuses quickly, but can take long to find that a target
/// does not answer.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// For this time after an accepted login, others run side by side.
const ACCEPTANCE_LIFETIME: Duration = Duration::from_secs(10);

/// The results of the logins at the proxy. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ProxyLogins {
    /// Logins take turns, so that connections that begin together cause only one refusal.
    turn: Arc<tokio::sync::Mutex<()>>,
    last: Arc<Mutex<Option<LastLogin>>>,
}

#[derive(Debug, Clone, Copy)]
enum LastLogin {
    Accepted(Instant),
    Refused(RefusedLogin),
}

/// The last of one or more refusals in a row.
#[derive(Debug, Clone, Copy)]
struct RefusedLogin {
    at: Instant,
    status: u16,
    /// The index of its delay in [`DELAYS`]. [`Self::next_step`] keeps it in bounds.
    step: usize,
}

impl RefusedLogin {
    const fn delay(&self) -> Duration {
        DELAYS[self.step]
    }

    fn delays_logins(&self) -> bool {
        self.at.elapsed() < self.delay()
    }

    /// Returns the step of a further refusal.
    fn next_step(&self) -> usize {
        // A refusal during the delay is that of a concurrent login. The two count as one.
        if self.delays_logins() { self.step } else { (self.step + 1).min(DELAYS.len() - 1) }
    }
}

impl ProxyLogins {
    /// Runs a request that returns the proxy's status. Returns an error if the proxy refuses the password, or
    /// has recently.
    pub(super) async fn attempt<T>(
        &self,
        request: impl Future<Output = Result<(Status, T), TunnelError>>,
    ) -> Result<(Status, T), TunnelError> {
        let turn = self.turn.lock().await;
        self.check_delay()?;
        let is_accepted = self.was_recently_accepted();

        let mut login = pin!(async {
            let (status, stream) = request.await?;
            self.handle_status(status);
            if let Status::LoginRefused(_) = status {
                // This refusal has begun a delay, which the error names.
                self.check_delay()?;
            }
            Ok((status, stream))
        });

        // While the password is in doubt, keep the turn until the proxy has answered, or for `TURN_TIMEOUT`.
        if !is_accepted {
            match timeout(TURN_TIMEOUT, &mut login).await {
                Ok(result) => return result,
                // The same login continues below, without the turn.
                Err(_elapsed) => {}
            }
        }
        drop(turn);
        login.await
    }

    fn was_recently_accepted(&self) -> bool {
        matches!(*lock(&self.last), Some(LastLogin::Accepted(at)) if at.elapsed() < ACCEPTANCE_LIFETIME)
    }

    fn handle_status(&self, status: Status) {
        let mut last = lock(&self.last);
        let at = Instant::now();
        match status {
            Status::LoginRefused(code) => {
                let step = match *last {
                    Some(LastLogin::Refused(earlier)) => earlier.next_step(),
                    Some(LastLogin::Accepted(_)) | None => 0,
                };
                *last = Some(LastLogin::Refused(RefusedLogin { at, status: code, step }));
            }
            Status::TunnelOpen => *last = Some(LastLogin::Accepted(at)),
            // These say nothing about the password.
            Status::Forbidden | Status::Other(_) => {}
        }
    }

    /// Returns an error during the delay after a refusal.
    fn check_delay(&self) -> Result<(), TunnelError> {
        match *lock(&self.last) {
            Some(LastLogin::Refused(refusal)) if refusal.delays_logins() => {
                Err(TunnelError::PasswordRefused { status: refusal.status, delay: refusal.delay() })
            }
            Some(_) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn refused_password_is_sent_once_per_growing_delay() {
        let (logins, sent) = (ProxyLogins::default(), Cell::new(0));
        let login = async |code: u16| {
            let request = async {
                sent.set(sent.get() + 1);
                tokio::task::yield_now().await;
                Ok((Status::from(code), ()))
            };
            logins.clone().attempt(request).await.map_err(|error| error.to_string())
        };
        for seconds in [30, 300, 2100, 2100] {
            let (first, second) = tokio::join!(login(407), login(407));
            assert_eq!((sent.take(), &first), (1, &second));
            assert!(first.unwrap_err().contains(&format!("waits {seconds} s")));
            if let Some(LastLogin::Refused(RefusedLogin { at, .. })) = &mut *lock(&logins.last) {
                *at -= Duration::from_secs(seconds);
            }
        }
        assert_eq!(login(200).await, Ok((Status::TunnelOpen, ())));
        assert!(login(401).await.unwrap_err().contains("waits 30 s"));
    }

    #[tokio::test]
    async fn silent_target_does_not_block_other_logins() {
        let logins = ProxyLogins::default();
        tokio::select! {
            biased;
            _ = logins.attempt::<()>(std::future::pending()) => unreachable!(),
            other = timeout(weave_lab::wait::deadline(), logins.attempt(async { Ok((Status::TunnelOpen, ())) })) => assert!(other.unwrap().is_ok()),
        }
    }
}
