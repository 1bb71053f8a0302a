//! Encodes and decodes the verdicts of rules and maps.

use crate::message::{Message, attributes, be_u32};
use crate::uapi::*;

/// The decision about a packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The packet passes this base chain.
    Accept,
    /// The packet is dropped.
    Drop,
    /// Another chain decides.
    Goto(String),
    /// Another chain decides. If it does not, the next rule follows.
    Jump(String),
    /// The packet returns to the chain that jumped to this one.
    Return,
}

impl Verdict {
    pub(crate) fn encode(&self, data: &mut Message) {
        let (code, chain) = match self {
            Self::Accept => (NF_ACCEPT, None),
            Self::Drop => (NF_DROP, None),
            Self::Goto(chain) => (NFT_GOTO, Some(chain)),
            Self::Jump(chain) => (NFT_JUMP, Some(chain)),
            Self::Return => (NFT_RETURN, None),
        };
        data.nest(NFTA_DATA_VERDICT, |verdict| {
            verdict.number(NFTA_VERDICT_CODE, code);
            if let Some(chain) = chain {
                verdict.text(NFTA_VERDICT_CHAIN, chain);
            }
        });
    }

    /// Reads a verdict. `None` if it is malformed, or has no variant here, such as `NFT_CONTINUE`.
    pub(crate) fn decode(list: &[u8]) -> Option<Self> {
        let mut code = None;
        let mut chain = None;
        for (kind, value) in attributes(list) {
            match kind {
                NFTA_VERDICT_CODE => code = be_u32(value),
                NFTA_VERDICT_CHAIN => {
                    chain = Some(String::from_utf8_lossy(value).trim_end_matches('\0').to_owned())
                }
                _ => {}
            }
        }
        match code? {
            NF_ACCEPT => Some(Self::Accept),
            NF_DROP => Some(Self::Drop),
            NFT_GOTO => chain.map(Self::Goto),
            NFT_JUMP => chain.map(Self::Jump),
            NFT_RETURN => Some(Self::Return),
            _ => None,
        }
    }
}
