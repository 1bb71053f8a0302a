//! Builds transactions: messages of which the kernel applies all or none. [`crate::message`] shows their
//! header.

use crate::element::Element;
use crate::message::{Message, SUBSYSTEM_HEADER, add_flags, kind_of};
use crate::object::{Object, TABLE_NAME, kind};
use crate::table::{SetId, Table, TableFamily};
use crate::uapi::{
    NFNL_MSG_BATCH_BEGIN, NFNL_MSG_BATCH_END, NFNL_SUBSYS_NFTABLES, NFT_MSG_DELCHAIN, NFT_MSG_DELRULE,
    NFT_MSG_DELSET, NFT_MSG_DELSETELEM, NFT_MSG_DELTABLE, NFT_TABLE_F_OWNER, NFTA_CHAIN_NAME, NFTA_OBJ_DATA,
    NFTA_RULE_CHAIN, NFTA_RULE_HANDLE, NFTA_RULE_POSITION, NFTA_RULE_TABLE, NFTA_SET_ELEM_LIST_ELEMENTS,
    NFTA_SET_ELEM_LIST_SET, NFTA_SET_ID, NFTA_SET_NAME, NFTA_TABLE_FLAGS, NFTA_TABLE_HANDLE,
    NFTA_TABLE_USERDATA, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST,
};

const DELETE_TABLE: u16 = kind::SUBSYSTEM | NFT_MSG_DELTABLE;
const DELETE_CHAIN: u16 = kind::SUBSYSTEM | NFT_MSG_DELCHAIN;
const DELETE_RULE: u16 = kind::SUBSYSTEM | NFT_MSG_DELRULE;
const DELETE_SET: u16 = kind::SUBSYSTEM | NFT_MSG_DELSET;
const DELETE_ELEMENTS: u16 = kind::SUBSYSTEM | NFT_MSG_DELSETELEM;
/// The number of messages that only begin and end a transaction.
const DELIMITERS: usize = 2;
/// The maximum number of elements in one message.
const ELEMENTS_PER_MESSAGE: usize = 512;
/// A message of this many bytes gets no further element. Its list must stay below 64 KiB, and the largest key
/// and value that the kernel accepts take less than 1 KiB.
const FULL_MESSAGE_LEN: usize = 60 * 1024;

/// Where a new rule goes in its chain. The kernel ignores it for other objects.
#[derive(Clone, Copy)]
enum Position {
    First,
    Last,
}

/// A transaction under construction.
#[derive(Debug, Default)]
pub struct Batch(Vec<Vec<u8>>);

impl Batch {
    /// Starts an empty transaction.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Returns whether the transaction has no changes.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the result of [`Self::finish`] changes anything.
    pub const fn has_changes(transaction: &[Vec<u8>]) -> bool {
        transaction.len() > DELIMITERS
    }

    /// Deletes a table with its contents. The transaction fails if the table does not exist.
    pub fn delete_table(&mut self, table_family: TableFamily, name: &str) {
        self.push(DELETE_TABLE, table_family, name, |_| {});
    }

    /// Deletes a table with its contents if it exists.
    pub fn delete_table_if_exists(&mut self, table_family: TableFamily, name: &str) {
        // Creating the table first makes the deletion succeed.
        self.push(kind::TABLE, table_family, name, |_| {});
        self.delete_table(table_family, name);
    }

    /// Deletes a table that the kernel has listed. The transaction fails if it is gone, even if a new one has its name.
    pub fn delete_listed_table(&mut self, table: &Object) {
        let mut message = Message::new(DELETE_TABLE, NLM_F_REQUEST, table.table_family);
        // The kernel refuses an empty attribute. Without the attribute, it would delete all tables.
        message.bytes(NFTA_TABLE_HANDLE, table.value(NFTA_TABLE_HANDLE).unwrap_or_default());
        self.0.push(message.finish());
    }

    /// Creates an empty table with this user data. An existing table stays as it is.
    pub fn create_table(&mut self, table_family: TableFamily, name: &str, user_data: &[u8]) {
        self.push(kind::TABLE, table_family, name, |message| message.bytes(NFTA_TABLE_USERDATA, user_data));
    }

    /// Deletes all rules of a table, and keeps its other objects. The transaction fails if the table does not exist.
    pub fn flush_table(&mut self, table_family: TableFamily, name: &str) {
        self.push(DELETE_RULE, table_family, name, |_| {});
    }

    /// Creates a table, and deletes an existing one with the same name. `elements` returns the elements of a
    /// set.
    pub fn replace_table<'a, I>(&mut self, table: &Table, elements: impl Fn(&str) -> I)
    where
        I: IntoIterator<Item = &'a Element>,
    {
        self.delete_table_if_exists(table.table_family, table.name);
        self.extend_table(table, elements);
    }

    /// Creates sets, chains and rules, and the table if it does not exist. `elements` returns the elements of
    /// a set.
    pub fn extend_table<'a, I>(&mut self, table: &Table, elements: impl Fn(&str) -> I)
    where
        I: IntoIterator<Item = &'a Element>,
    {
        let (rules, others): (Vec<_>, Vec<_>) =
            table.objects().into_iter().partition(|object| object.kind == kind::RULE);
        for object in &others {
            self.create(object, Position::Last);
        }
        for set in &table.sets {
            let id = SetId { table_family: table.table_family, table: table.name, set: &set.name };
            self.add_elements(id, elements(&set.name));
        }
        for rule in &rules {
            self.create(rule, Position::Last);
        }
    }

    /// Creates a table that belongs to the sending socket (Linux 5.12). The kernel deletes it when the socket
    /// is closed, also after a crash. Its sets are empty.
    pub fn create_owned_table(&mut self, table: &Table) {
        self.push(kind::TABLE, table.table_family, table.name, |message| {
            message.number(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
        });
        for object in table.objects().iter().filter(|object| object.kind != kind::TABLE) {
            self.create(object, Position::Last);
        }
    }

    /// Gives existing chains the rules that they have in `table`, in place of their own.
    pub fn replace_rules(&mut self, table: &Table) {
        for chain in &table.chains {
            self.push(DELETE_RULE, table.table_family, table.name, |message| {
                message.text(NFTA_RULE_CHAIN, &chain.name);
            });
        }
        for rule in table.objects().iter().filter(|object| object.kind == kind::RULE) {
            self.create(rule, Position::Last);
        }
    }

    /// Inserts a rule at the start of a chain.
    pub fn insert_rule(&mut self, rule: &Object) {
        self.create(rule, Position::First);
    }

    /// Inserts a rule right after one that the kernel has listed. The transaction fails if that rule is gone.
    pub fn insert_rule_after(&mut self, rule: &Object, listed: &Object) {
        let mut message =
            Message::new(rule.kind, NLM_F_REQUEST | NLM_F_CREATE | NLM_F_APPEND, rule.table_family);
        message.raw(&rule.attributes);
        message.bytes(NFTA_RULE_POSITION, listed.value(NFTA_RULE_HANDLE).unwrap_or_default());
        self.0.push(message.finish());
    }

    /// Deletes a rule that the kernel has listed. Any other rule lacks a handle, and fails the transaction.
    pub fn delete_rule(&mut self, rule: &Object) {
        let mut message = Message::new(DELETE_RULE, NLM_F_REQUEST, rule.table_family);
        for kind in [NFTA_RULE_TABLE, NFTA_RULE_CHAIN, NFTA_RULE_HANDLE] {
            // The kernel refuses an empty attribute. Without the attribute, it would flush the whole chain.
            message.bytes(kind, rule.value(kind).unwrap_or_default());
        }
        self.0.push(message.finish());
    }

    /// Deletes chains with their rules. The transaction fails if other chains or maps still refer to them.
    pub fn delete_chains(&mut self, table_family: TableFamily, table: &str, chains: &[&str]) {
        // The chains can refer to each other. So all rules must be deleted before the first chain.
        for (kind, name_attribute) in [(DELETE_RULE, NFTA_RULE_CHAIN), (DELETE_CHAIN, NFTA_CHAIN_NAME)] {
            for chain in chains {
                self.push(kind, table_family, table, |message| message.text(name_attribute, chain));
            }
        }
    }

    /// Deletes a set with its elements. The transaction fails if rules still refer to it.
    pub fn delete_set(&mut self, SetId { table_family, table, set }: SetId<'_>) {
        self.push(DELETE_SET, table_family, table, |message| message.text(NFTA_SET_NAME, set));
    }

    /// Appends a message about a table, or about an object in it. `attributes` appends what follows the
    /// table's name.
    fn push(&mut self, kind: u16, family: TableFamily, table: &str, attributes: impl FnOnce(&mut Message)) {
        let is_creation = matches!(kind, kind::TABLE | kind::ELEMENTS);
        let flags = if is_creation { NLM_F_REQUEST | NLM_F_CREATE } else { NLM_F_REQUEST };
        let mut message = Message::new(kind, flags, family.number());
        message.text(TABLE_NAME, table);
        attributes(&mut message);
        self.0.push(message.finish());
    }

    fn create(&mut self, object: &Object, position: Position) {
        let flags = match position {
            Position::First => NLM_F_REQUEST | NLM_F_CREATE,
            Position::Last => NLM_F_REQUEST | NLM_F_CREATE | NLM_F_APPEND,
        };
        let mut message = Message::new(object.kind, flags, object.table_family);
        message.raw(&object.attributes);
        if object.kind == kind::SET {
            // The kernel requires an ID. Its value does not matter, because all messages refer to sets by name.
            message.number(NFTA_SET_ID, u32::try_from(self.0.len()).unwrap_or(u32::MAX));
        }
        if object.kind == kind::COUNTER {
            message.nest(NFTA_OBJ_DATA, |_| {}); // the counter starts at zero
        }
        self.0.push(message.finish());
    }

    /// Adds elements to a set.
    pub fn add_elements<'a>(&mut self, set: SetId<'_>, elements: impl IntoIterator<Item = &'a Element>) {
        self.push_elements(kind::ELEMENTS, set, elements);
    }

    /// Removes elements from a set. The transaction fails if the set lacks one of them.
    pub fn remove_elements<'a>(&mut self, set: SetId<'_>, elements: impl IntoIterator<Item = &'a Element>) {
        self.push_elements(DELETE_ELEMENTS, set, elements);
    }

    /// Removes all elements of a set.
    pub fn clear_set(&mut self, SetId { table_family, table, set }: SetId<'_>) {
        self.push(DELETE_ELEMENTS, table_family, table, |message| message.text(NFTA_SET_ELEM_LIST_SET, set));
    }

    /// Appends as many messages of the type `kind` as the elements need.
    fn push_elements<'a>(
        &mut self,
        kind: u16,
        SetId { table_family, table, set }: SetId<'_>,
        elements: impl IntoIterator<Item = &'a Element>,
    ) {
        let mut elements = elements.into_iter().peekable();
        while elements.peek().is_some() {
            let portion = elements.by_ref().take(ELEMENTS_PER_MESSAGE);
            self.push(kind, table_family, table, |message| {
                message.text(NFTA_SET_ELEM_LIST_SET, set);
                message.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    for element in portion {
                        element.encode(list);
                        if list.encoded_len() >= FULL_MESSAGE_LEN {
                            break;
                        }
                    }
                });
            });
        }
    }

    /// Returns the messages of the whole transaction. Only the last change asks for an acknowledgement. The
    /// kernel reports errors of all of them.
    pub fn finish(mut self) -> Vec<Vec<u8>> {
        if let Some(last) = self.0.last_mut() {
            add_flags(last, NLM_F_ACK);
        }

        // The subsystem of the transaction, in network byte order.
        let [high, low] = NFNL_SUBSYS_NFTABLES.to_be_bytes();
        let delimiter = |kind| Message::with_header(kind, NLM_F_REQUEST, [0, 0, high, low]).finish();
        self.0.insert(0, delimiter(NFNL_MSG_BATCH_BEGIN));
        self.0.push(delimiter(NFNL_MSG_BATCH_END));
        self.0
    }
}

/// Returns the object that a message of a transaction is about, for the text of an error. The fields that a
/// truncated message lacks are zero.
pub fn describe(message: &[u8]) -> Object {
    let kind = match kind_of(message).unwrap_or_default() {
        DELETE_TABLE => kind::TABLE,
        DELETE_CHAIN => kind::CHAIN,
        DELETE_RULE => kind::RULE,
        DELETE_SET => kind::SET,
        DELETE_ELEMENTS => kind::ELEMENTS,
        other => other,
    };

    let table_family = message.get(SUBSYSTEM_HEADER.start).copied().unwrap_or_default();
    let attributes = message.get(SUBSYSTEM_HEADER.end..).unwrap_or_default().to_vec();
    Object { table_family, kind, attributes }
}
