//! Derives the keys of the certificate authorities from the mesh secrets, and caches them in a file.
//!
//! ```text
//!   secret --Argon2id--> 32 bytes --Ed25519--> key of a certificate authority --> its certificate
//!                                                        |
//!                              this peer's own key --signed by it--> this peer's certificate
//! ```
//!
//! Each peer derives the same authority from the secret, signs its own certificate with it, and trusts
//! certificates that the authority has signed. The secret is never sent. Ordinary mutual TLS proves that a
//! peer has it (docs/adr/0002).
//!
//! **Attacks from outside.** A host that can reach the UDP port receives a certificate that the authority has
//! signed. It can then guess secrets offline and check them against the signature. With Argon2id each guess
//! costs about 50 ms and 19 MiB. That is enough for a random secret, but not for a word, so weak secrets
//! cause a warning.
//!
//! **Attacks from inside.** A host that has the secret can sign a certificate for any key. But TLS makes it
//! prove that it holds the private key, so it cannot use the certificate of another peer.

use std::io::ErrorKind;
use std::path::Path;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use aws_lc_rs::hmac;
use weave_os::text::{BOM, trim};
use zeroize::Zeroizing;

use super::{PUBLIC_SECRET, Secrets};

/// The salt. It is fixed, because nodes that have never met must derive the same key. It separates this use
/// of a secret from others. A change would change the authority of every cluster.
const SALT: &[u8] = b"weave cluster secret, version 1";

/// Argon2id's cost: the first choice in OWASP's password storage cheat sheet. It takes about 50 ms on a
/// server's core. Fixed like the salt.
const ARGON2_MEMORY_KIB: u32 = 19 * 1024;
const ARGON2_PASSES: u32 = 2;
const ARGON2_LANES: u32 = 1;

/// Number of 1 KiB blocks to allocate for Argon2id. It is more than needed, so that glibc returns the memory
/// to the kernel. glibc does so only with mapped memory, and always maps blocks above 32 MiB (mallopt(3),
/// M_MMAP_THRESHOLD). Blocks that are never written take no memory.
const RESERVED_BLOCKS: usize = 33 * 1024;

/// The length of an Ed25519 seed in bytes (RFC 8032).
const SEED_LEN: usize = 32;
/// Only the owner may read the seeds, which are as good as the secrets.
const SEED_FILE_MODE: u32 = 0o600;

/// What Argon2id derives from [`PUBLIC_SECRET`]. Nobody needs to guess this secret, so the time for Argon2id
/// would be wasted.
const PUBLIC_SEED: [u8; SEED_LEN] = [
    0x60, 0xee, 0x3d, 0x3b, 0x80, 0x25, 0x80, 0xab, 0x36, 0xc3, 0xd1, 0xef, 0xfc, 0xf5, 0xe7, 0x9b, 0xbe,
    0x18, 0x09, 0x71, 0x45, 0x90, 0xba, 0xb5, 0xa6, 0xb6, 0xb1, 0x8d, 0x67, 0x7f, 0xd4, 0x1a,
];

/// The seeds of the authorities' Ed25519 keys.
type Seeds = Zeroizing<Vec<[u8; SEED_LEN]>>;

impl Secrets {
    /// Derives the seeds of the trusted authorities' keys, in the order of [`Self::trusted_texts`].
    ///
    /// Takes about 50 ms per seed, so it must run on a thread for blocking work.
    pub(crate) fn stretch(&self) -> Result<Seeds, argon2::Error> {
        if *self.texts == [PUBLIC_SECRET] {
            return Ok(Zeroizing::new(vec![PUBLIC_SEED]));
        }
        let Some(file) = &self.seed_file else { return self.run_argon2() };
        if let Some(seeds) = self.read_seeds(file) {
            return Ok(seeds);
        }

        let seeds = self.run_argon2()?;
        let content = Zeroizing::new([self.seed_tag(&seeds).as_ref(), seeds.as_flattened()].concat());
        // Without the file, the next agent derives the seeds again.
        if let Err(error) = weave_files::replace_without_sync(file, &content, SEED_FILE_MODE) {
            tracing::debug!(path = %file.display(), %error, "cannot cache the derived keys");
        }
        Ok(seeds)
    }

    /// Reads a file that has a tag and then the seeds. Returns `None` if it is unreadable or damaged, or
    /// belongs to other secrets. The file is only a cache, so the caller then derives the seeds again.
    pub(super) fn read_seeds(&self, file: &Path) -> Option<Seeds> {
        let content = match std::fs::read(file) {
            Ok(content) => Zeroizing::new(content),
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            Err(error) => {
                tracing::debug!(path = %file.display(), %error, "cannot read the cached keys");
                return None;
            }
        };
        // The tag is as long as a seed.
        let (chunks, _) = content.as_chunks::<SEED_LEN>();
        let (tag, seeds) = chunks.split_first()?;
        if self.seed_tag(seeds).as_ref() != tag {
            return None;
        }
        Some(Zeroizing::new(seeds.to_vec()))
    }

    /// Returns the HMAC that binds the seeds to these secrets. It detects a stale or damaged cache. Only the
    /// file's mode protects against forgery.
    fn seed_tag(&self, seeds: &[[u8; SEED_LEN]]) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, seeds.as_flattened());
        hmac::sign(&key, self.to_lines().as_bytes())
    }

    pub(super) fn run_argon2(&self) -> Result<Seeds, argon2::Error> {
        let params = Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, Some(SEED_LEN))?;
        // This memory returns to the kernel when it is dropped, so it is not zeroized.
        let mut memory = Vec::with_capacity(RESERVED_BLOCKS.max(params.block_count()));
        weave_kernel::sys::prefer_huge_pages(memory.spare_capacity_mut());
        memory.resize(params.block_count(), Block::default());
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);

        let texts = self.trusted_texts();
        let mut seeds = Zeroizing::new(vec![[0; SEED_LEN]; texts.len()]);
        for (text, seed) in texts.iter().zip(seeds.iter_mut()) {
            argon2.hash_password_into_with_memory(text.as_bytes(), SALT, seed, &mut memory)?;
        }
        Ok(seeds)
    }

    /// Returns each secret as it is written, and then each one with its byte order mark added or removed.
    ///
    /// Some editors put this invisible mark at the start of a file, so one secret may have it on only some
    /// nodes. It cannot simply be stripped, because existing meshes have derived their keys with it. Trusting
    /// both forms lets such nodes connect, and each form still requires the secret.
    fn trusted_texts(&self) -> Zeroizing<Vec<String>> {
        let mut texts = self.texts.clone();
        for text in self.texts.iter() {
            // The public secret is in no file, so it never has a mark.
            if text == PUBLIC_SECRET {
                continue;
            }
            if text.starts_with(BOM) {
                texts.push(trim(text).to_owned());
            } else {
                texts.push(format!("{BOM}{text}"));
            }
        }
        texts
    }
}
