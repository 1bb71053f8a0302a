//! Signs queries and seals their answers, so that a forwarding member can neither ask, read nor answer for
//! another peer.
//!
//! Each side makes a new X25519 key (RFC 7748), and signs it with its peer's key. Their shared secret
//! encrypts one answer. No clock or counter is needed: the answer to a replayed query is sealed for a key
//! that nobody has any more.
//!
//! A failure has no cause here, as in the cryptographic library: its errors carry none, and a forged answer
//! is treated like a damaged one.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use weave_proto::peer::Signer as _;
use weave_proto::peer::ipam::Signature;
use weave_proto::peer::query::SignedQuery;
use weave_proto::{PeerKey, PeerName};
use weave_state_files::identity::{Identity, name_of};

/// A fixed nonce is safe, because each key encrypts only one message.
const NONCE: [u8; 12] = [0; 12];

/// One side's key pair for one answer.
pub struct AnswerKey {
    private: PrivateKey,
    public: [u8; 32],
}

impl AnswerKey {
    /// Returns a new key pair. `None` if the library fails.
    pub fn generate() -> Option<Self> {
        let private = PrivateKey::generate(&X25519).ok()?;
        let public = private.compute_public_key().ok()?;
        Some(Self { public: <[u8; 32]>::try_from(public.as_ref()).ok()?, private })
    }

    /// Returns a query to the peer `to`, whose answer this key opens.
    pub fn sign_query(&self, identity: &Identity, to: PeerName, text: String) -> SignedQuery {
        let signature = identity.sign(&query_text(to, &self.public, &text));
        SignedQuery { text, answer_key: self.public, signature }
    }

    /// Returns the answer to `query`. `None` unless the peer with the key `from` has sealed it for this
    /// query. `identity` only provides the check of signatures.
    pub fn open(
        self,
        identity: &Identity,
        query: &SignedQuery,
        from: &PeerKey,
        sealed: &str,
    ) -> Option<String> {
        let mut bytes = STANDARD.decode(sealed).ok()?;
        // The sender's X25519 key, the two halves of its Ed25519 signature, and the ciphertext.
        let (public, rest) = bytes.split_first_chunk_mut()?;
        let (r, rest) = rest.split_first_chunk_mut()?;
        let (s, encrypted) = rest.split_first_chunk_mut()?;

        let signed = answer_text(query, public);
        if !identity.verify(name_of(from), &signed, &Signature { key: *from, r: *r, s: *s }) {
            return None;
        }

        let cipher = self.cipher(public, &signed)?;
        let answer =
            cipher.open_in_place(Nonce::assume_unique_for_key(NONCE), Aad::empty(), encrypted).ok()?;
        String::from_utf8(answer.to_vec()).ok()
    }

    /// Derives the key of one answer from the X25519 secret with the `other` side, by HKDF.
    fn cipher(&self, other: &[u8; 32], context: &[u8]) -> Option<LessSafeKey> {
        let extract = |secret: &[u8]| Ok(Salt::new(HKDF_SHA256, context).extract(secret));
        let secret = agree(&self.private, UnparsedPublicKey::new(&X25519, other), (), extract).ok()?;
        Some(LessSafeKey::new(secret.expand(&[], &CHACHA20_POLY1305).ok()?.into()))
    }
}

/// Returns true if the peer `from` has signed the query for this peer.
pub fn verify(identity: &Identity, from: PeerName, query: &SignedQuery) -> bool {
    identity.verify(from, &query_text(identity.name(), &query.answer_key, &query.text), &query.signature)
}

/// Returns the encrypted answer in Base64. `None` if the query's key is invalid, or the library fails.
pub fn seal(identity: &Identity, query: &SignedQuery, answer: String) -> Option<String> {
    let key = AnswerKey::generate()?;
    let signed = answer_text(query, &key.public);
    let cipher = key.cipher(&query.answer_key, &signed)?;
    let mut bytes = answer.into_bytes();
    cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(NONCE), Aad::empty(), &mut bytes).ok()?;

    let Signature { r, s, .. } = identity.sign(&signed);
    // Prepend the header that `AnswerKey::open` splits off.
    bytes.splice(..0, [key.public, r, s].concat());
    Some(STANDARD.encode(bytes))
}

/// Returns the bytes that the signature of a query covers.
fn query_text(to: PeerName, answer_key: &[u8; 32], text: &str) -> Vec<u8> {
    [format!("weave query {to}").as_bytes(), answer_key, text.as_bytes()].concat()
}

/// Returns the bytes that the signature of an answer covers. They include the asker and its text, because a
/// forwarding member could put the same key into a query of its own.
fn answer_text(query: &SignedQuery, public: &[u8; 32]) -> Vec<u8> {
    ["weave answer".as_bytes(), public, &query.answer_key, &query.signature.key.0, query.text.as_bytes()]
        .concat()
}

#[cfg(test)]
mod tests {
    use weave_proto::PeerUid;

    use super::*;

    fn peers() -> [Identity; 3] {
        [1, 2, 3].map(|seed| Identity::from_seed([seed; 32], PeerUid(1)).unwrap())
    }

    #[test]
    fn question_is_valid_only_for_its_signer_receiver_and_content() {
        let [asker, asked, other] = peers();
        let query = AnswerKey::generate().unwrap().sign_query(&asker, asked.name(), "flows".to_owned());
        assert!(verify(&asked, asker.name(), &query));
        assert!(!verify(&asked, other.name(), &query));
        assert!(!verify(&other, asker.name(), &query));
        assert!(!verify(&asked, asker.name(), &SignedQuery { text: "log".to_owned(), ..query }));
        assert!(!verify(&asked, asker.name(), &SignedQuery { answer_key: [9; 32], ..query }));
    }

    #[test]
    fn answer_opens_only_for_the_asker_and_only_from_the_asked_peer() {
        let [asker, asked, other] = peers();
        for (signer, text, sealer, has_key, opens) in [
            (&asker, "flows", &asked, true, true),
            (&asker, "flows", &asked, false, false),
            (&asker, "flows", &other, true, false),
            (&asker, "fewer flows", &asked, true, false),
            (&other, "flows", &asked, true, false),
        ] {
            let key = AnswerKey::generate().unwrap();
            let sent = key.sign_query(&asker, asked.name(), "flows".to_owned());
            let received = key.sign_query(signer, asked.name(), text.to_owned());
            let sealed = seal(sealer, &received, "web to db".to_owned()).unwrap();
            let key = if has_key { key } else { AnswerKey::generate().unwrap() };
            assert_eq!(
                key.open(&asker, &sent, &asked.key(), &sealed).as_deref(),
                opens.then_some("web to db")
            );
        }
    }
}
