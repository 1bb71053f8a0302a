//! Removes the temporary tables that no process uses: those from a saved ruleset, and those of a killed agent.
//!
//! A process puts its *tag* into the user data of each temporary table that it creates. nft does not list the tag, so a table
//! from a file has none. The table of `weave trace` needs no tag, because it ends with its socket, also if nft has loaded it.

use std::sync::LazyLock;

use rustix::io::Errno;
use weave_kernel::nftables::list;
use weave_kernel::{KernelError, Netlink, errno};
use weave_nftables::packet_path::{CHECK_TABLE, DOCTOR_TABLE, HOLD_TABLE, PROBE_TABLE};
use weave_nftables::uapi::NFTA_TABLE_USERDATA;
use weave_nftables::{Batch, Object, TableFamily, kind};
use weave_os::random::random_bytes;

/// The start of each tag. nft reads user data as a type, a length and a value, and skips unknown types such as this one.
const TAG_HEADER: [u8; 2] = [0xf0, 8];
static TAG: LazyLock<Vec<u8>> = LazyLock::new(|| [&TAG_HEADER[..], &random_bytes::<8>()].concat());

/// Appends the creation of an empty table of the family `inet`, which the agent leaves to this process.
pub fn create(batch: &mut Batch, name: &str) {
    batch.create_table(TableFamily::Inet, name, &TAG);
}

/// Lists the temporary tables that no process uses.
pub(crate) fn unused(netfilter: &Netlink) -> Result<Vec<Object>, KernelError> {
    let mut tables = list(netfilter, kind::TABLE, TableFamily::Inet, &[])?;
    tables.retain(|table| {
        let tag = table.value(NFTA_TABLE_USERDATA).unwrap_or_default();
        match table.name() {
            HOLD_TABLE | PROBE_TABLE | CHECK_TABLE => tag != TAG.as_slice(),
            // `weave doctor` runs in a process of its own.
            DOCTOR_TABLE => !tag.starts_with(&TAG_HEADER),
            _ => false,
        }
    });
    Ok(tables)
}

/// Deletes the [`unused`] tables.
pub(crate) fn remove_unused(netfilter: &Netlink) -> Result<(), KernelError> {
    for table in unused(netfilter)? {
        let mut batch = Batch::new();
        batch.delete_listed_table(&table);
        match netfilter.transaction(&batch.finish()) {
            // A process may have replaced the table meanwhile.
            Err(error) if errno(&error) != Some(Errno::NOENT) => {
                return Err(KernelError::Step { step: format!("remove the nftables {table}"), error });
            }
            Ok(()) | Err(_) => tracing::debug!(%table, "removed an unused temporary table"),
        }
    }
    Ok(())
}
