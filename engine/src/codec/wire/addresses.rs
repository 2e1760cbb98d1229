//! The address book, as sent to peers and stored in the data directory; see `docs/internals/wire_format.md`.

use super::Malformed;
use crate::config::addresses::AddressBook;
use crate::state::varint;

/// Wire frame kind: the sender's address book.
pub(crate) const ADDRESSES: u8 = 53;
/// The first protocol version with that frame.
pub(crate) const ADDRESSES_VERSION: u16 = 12;

pub(crate) fn encode(book: &AddressBook) -> Vec<u8> {
    varint::encode(book)
}

pub(crate) fn decode(body: &[u8]) -> Result<AddressBook, Malformed> {
    varint::decode(body).filter(AddressBook::is_valid).ok_or(Malformed("an address book"))
}
