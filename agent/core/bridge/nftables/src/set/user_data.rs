//! Writes the *user data* of a set, in the format of nft 1.0.6, which all later versions read.
//!
//! The kernel only stores this data. The program `nft` needs it to print some keys.

use super::KeyField;
use crate::expression::Layer;
use crate::uapi::NFT_META_IIFNAME;

// The attributes and values of user data. The sources of libnftnl and nft define them, not the kernel.
const NFTNL_UDATA_SET_KEYBYTEORDER: u8 = 0;
const NFTNL_UDATA_SET_KEY_TYPEOF: u8 = 3;
const NFTNL_UDATA_SET_TYPEOF_EXPR: u8 = 0;
const NFTNL_UDATA_SET_TYPEOF_DATA: u8 = 1;
const NFTNL_UDATA_SET_KEY_PAYLOAD_DESC: u8 = 0;
const NFTNL_UDATA_SET_KEY_PAYLOAD_TYPE: u8 = 1;
const NFTNL_UDATA_SET_KEY_PAYLOAD_BASE: u8 = 2;
const NFTNL_UDATA_SET_KEY_PAYLOAD_OFFSET: u8 = 3;
const NFTNL_UDATA_SET_KEY_PAYLOAD_LEN: u8 = 4;
const NFTNL_UDATA_META_KEY: u8 = 0;
const BYTEORDER_HOST_ENDIAN: u32 = 1;
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const BYTEORDER_INVALID: u32 = 0;

/// Returns the user data that nft needs to print a set with this key. `None` if it needs none.
///
/// For a key that is only a device name, that is the byte order. For a key with raw bytes, it is
/// `typeof FIELD . FIELD`.
///
/// # Panics
///
/// Panics if that description exceeds the 255 bytes that the format allows. Up to four fields always fit.
pub(super) fn for_key(key: &[KeyField]) -> Option<Vec<u8>> {
    let mut data = UserData(Vec::new());
    if key == [KeyField::Device] {
        data.number(NFTNL_UDATA_SET_KEYBYTEORDER, BYTEORDER_HOST_ENDIAN);
    } else if key.iter().any(|field| matches!(field, KeyField::Raw { .. })) {
        // A concatenation has no byte order of its own.
        data.number(NFTNL_UDATA_SET_KEYBYTEORDER, BYTEORDER_INVALID);
        data.nest(NFTNL_UDATA_SET_KEY_TYPEOF, |data| concatenation(data, key));
    } else {
        return None;
    }
    Some(data.0)
}

/// Describes a key with raw bytes. The only other field that such a key may have is the input device's name.
fn concatenation(data: &mut UserData, key: &[KeyField]) {
    data.expression(EXPR_CONCAT, |fields| {
        for (position, &field) in (0..).zip(key) {
            if let KeyField::Raw { layer, offset, length } = field {
                fields.nest(position, |data| raw_bytes(data, layer, offset, length));
            } else {
                debug_assert_eq!(field, KeyField::Device, "unsupported field next to raw bytes");
                fields.nest(position, input_name);
            }
        }
    });
}

fn raw_bytes(data: &mut UserData, layer: Layer, offset: u32, length: u32) {
    data.expression(EXPR_PAYLOAD, |payload| {
        // Raw bytes have no protocol and no name. nft counts layers from 1, and lengths in bits.
        payload.number(NFTNL_UDATA_SET_KEY_PAYLOAD_DESC, 0);
        payload.number(NFTNL_UDATA_SET_KEY_PAYLOAD_TYPE, 0);
        payload.number(NFTNL_UDATA_SET_KEY_PAYLOAD_BASE, layer as u32 + 1);
        payload.number(NFTNL_UDATA_SET_KEY_PAYLOAD_OFFSET, offset * u8::BITS);
        payload.number(NFTNL_UDATA_SET_KEY_PAYLOAD_LEN, length * u8::BITS);
    });
}

fn input_name(data: &mut UserData) {
    data.expression(EXPR_META, |meta| meta.number(NFTNL_UDATA_META_KEY, NFT_META_IIFNAME));
}

/// A list of attributes in nft's format for user data: one byte for the type, one for the length, numbers in
/// host byte order.
struct UserData(Vec<u8>);

impl UserData {
    fn number(&mut self, kind: u8, number: u32) {
        self.0.extend([kind, size_of::<u32>() as u8]);
        self.0.extend(number.to_ne_bytes());
    }

    /// Appends an expression of `typeof`: its kind (`EXPR_…`), and its attributes.
    fn expression(&mut self, kind: u32, attributes: impl FnOnce(&mut Self)) {
        self.number(NFTNL_UDATA_SET_TYPEOF_EXPR, kind);
        self.nest(NFTNL_UDATA_SET_TYPEOF_DATA, attributes);
    }

    #[expect(clippy::expect_used, reason = "keys are constants of the program, with at most four fields")]
    fn nest(&mut self, kind: u8, inside: impl FnOnce(&mut Self)) {
        let mut nested = Self(Vec::new());
        inside(&mut nested);
        let length = u8::try_from(nested.0.len()).expect("the description of a key fits into 255 bytes");
        self.0.extend([kind, length]);
        self.0.extend(nested.0);
    }
}
