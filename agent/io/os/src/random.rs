//! Random bytes from the crypto library.

/// Returns bytes that nobody can guess.
#[expect(
    clippy::expect_used,
    reason = "the generator does not fail: it waits until the system has random numbers"
)]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("random numbers");
    bytes
}
