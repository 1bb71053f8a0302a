//! The key exchange of all handshakes: X25519MLKEM768, with new randomness from the kernel.
//!
//! aws-lc keeps a random generator per thread, and reseeds it only after 4,096 draws. A copy of the agent's memory has that
//! generator, and would otherwise determine the private keys of the next hundreds of handshakes.

#![expect(unsafe_code, reason = "aws-lc-rs has no call that adds randomness to its generator")]

use rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, ProtocolVersion};
use zeroize::Zeroizing;

/// `RAND_PRED_RESISTANCE_LEN` of aws-lc.
const SEED_LEN: usize = 32;

/// Reseeds the thread's generator before it draws a private key.
#[derive(Debug)]
pub(super) struct ReseededKeyExchange;

impl SupportedKxGroup for ReseededKeyExchange {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        reseed()?;
        X25519MLKEM768.start()
    }

    fn start_and_complete(&self, peer_key: &[u8]) -> Result<CompletedKeyExchange, Error> {
        reseed()?;
        X25519MLKEM768.start_and_complete(peer_key)
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        X25519MLKEM768.name()
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        X25519MLKEM768.usable_for_version(version)
    }
}

/// Mixes bytes from the kernel into this thread's generator, so that all later draws depend on them.
fn reseed() -> Result<(), Error> {
    let mut seed = Zeroizing::new([0_u8; SEED_LEN]);
    // The C library's `getrandom` may use a generator of the vDSO, whose state is in this process's memory too.
    // SAFETY: the kernel writes at most `SEED_LEN` bytes to `seed`.
    let length = unsafe { libc::syscall(libc::SYS_getrandom, seed.as_mut_ptr(), SEED_LEN, 0) };
    if usize::try_from(length) != Ok(SEED_LEN) {
        return Err(Error::FailedToGetRandomBytes);
    }
    let mut unused = 0;
    // SAFETY: the function reads `SEED_LEN` bytes of `seed`, and writes one byte to `unused`. It aborts instead of failing.
    unsafe { aws_lc_sys::RAND_bytes_with_user_prediction_resistance(&raw mut unused, 1, seed.as_ptr()) };
    Ok(())
}

#[cfg(test)]
mod tests {
    /// Each version of the library has generators of its own, so a second one would get the seeds in vain.
    #[test]
    fn only_one_version_of_aws_lc_is_linked() {
        let lock = include_str!("../../../../../../Cargo.lock");
        assert_eq!(lock.matches("name = \"aws-lc-sys\"").count(), 1);
    }
}
