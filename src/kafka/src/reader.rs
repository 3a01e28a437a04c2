//! Decodes the fields of a request, or of a response to a link (<https://kafka.apache.org/protocol>). Every length is checked
//! against the remaining bytes before anything is allocated, so a short message cannot consume much memory.

use quorate_types::TopicId;

/// Maximum number of items in all arrays of a request. A decoded item takes more memory than its encoding, and no
/// client needs nearly this many.
pub(crate) const MAX_ITEMS: usize = 200_000;
/// The number of items that a request of any size may have. A caller without permissions gets no more (SEC-32).
const BASE_ITEMS: usize = 4_096;
/// A request may have one additional item per this many bytes. Only lists of empty or repeated items need fewer bytes
/// per item.
const BYTES_PER_ITEM: usize = 3;
pub(crate) const TOO_MANY_ITEMS: &str = "the request has too many array items";
/// Maximum number of structures in all arrays of a response, which may describe every partition of a cluster.
const MAX_RESPONSE_ITEMS: usize = 500_000;
/// Maximum length of a string in bytes, as in Kafka. Compact strings could otherwise be longer.
const MAX_STRING: usize = i16::MAX as usize;
/// Limits the sum, over all arrays of a request, of the array's length times the length of the longest name before it.
/// That product is the cost of handling the array, because a topic's name is compared or copied for each of its
/// partitions. Requests with valid topic names cannot reach this limit.
const MAX_REPEATED_BYTES: usize = 256 * MAX_ITEMS;

/// Why a request cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{what} at byte {at}")]
pub(crate) struct Malformed {
    /// The position in the request, not counting its length prefix.
    pub(crate) at: usize,
    pub(crate) what: &'static str,
}

pub(crate) type Decoded<T> = Result<T, Malformed>;

/// Returns the number of array items that a request of `length` bytes may have (SEC-34).
pub(crate) fn item_limit(length: usize, bytes_per_item: usize) -> usize {
    (BASE_ITEMS + length / bytes_per_item).min(MAX_ITEMS)
}

/// How a version of an API encodes its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// Lengths have a fixed size.
    Classic,
    /// Lengths are compact, and structures end with tagged fields (KIP-482).
    Flexible,
}

/// The size of a length in versions that are not flexible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Width {
    Bits16,
    Bits32,
}

/// A cursor over the unread part of a request.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
    /// Whether the version has compact strings and arrays, and tagged fields (KIP-482).
    encoding: Encoding,
    /// The number of array items that the request may still have.
    remaining_items: usize,
    /// The length of the longest string read so far in the current structure and its enclosing structures.
    longest_name: usize,
    /// The unused part of [`MAX_REPEATED_BYTES`].
    remaining_repeated_bytes: usize,
    /// Whether the message has ended within a field that [`Self::bytes_or_rest`] has read.
    is_cut_off: bool,
}

impl<'a> Reader<'a> {
    /// Creates a reader for a body that starts at position `at` of its request.
    pub(crate) fn new(bytes: &'a [u8], at: usize, encoding: Encoding) -> Self {
        Self {
            bytes,
            at,
            encoding,
            remaining_items: item_limit(bytes.len(), BYTES_PER_ITEM),
            longest_name: 0,
            remaining_repeated_bytes: MAX_REPEATED_BYTES,
            is_cut_off: false,
        }
    }

    /// Creates a reader for a response. Its arrays of structures must be read with [`Self::each`].
    pub(crate) fn for_response(bytes: &'a [u8], encoding: Encoding) -> Self {
        Self {
            remaining_items: MAX_RESPONSE_ITEMS,
            ..Self::new(bytes, 0, encoding)
        }
    }

    /// Applies the item limit of a caller without any permission. Call this before anything is read.
    pub(crate) fn limit_to_base_items(&mut self) {
        self.remaining_items = BASE_ITEMS;
    }

    pub(crate) fn malformed<T>(&self, what: &'static str) -> Decoded<T> {
        Err(Malformed { at: self.at, what })
    }

    fn take(&mut self, count: usize) -> Decoded<&'a [u8]> {
        let Some((field, rest)) = self.bytes.split_at_checked(count) else {
            return self.malformed("the message ends in the middle of a field");
        };
        self.bytes = rest;
        self.at += count;
        Ok(field)
    }

    fn array<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        let mut number = [0; N];
        number.copy_from_slice(self.take(N)?);
        Ok(number)
    }

    pub(crate) fn i8(&mut self) -> Decoded<i8> {
        self.array().map(i8::from_be_bytes)
    }

    pub(crate) fn i16(&mut self) -> Decoded<i16> {
        self.array().map(i16::from_be_bytes)
    }

    pub(crate) fn i32(&mut self) -> Decoded<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub(crate) fn i64(&mut self) -> Decoded<i64> {
        self.array().map(i64::from_be_bytes)
    }

    pub(crate) fn bool(&mut self) -> Decoded<bool> {
        Ok(self.i8()? != 0)
    }

    /// Reads a topic ID. Returns `None` if it is all zeros.
    pub(crate) fn topic_id(&mut self) -> Decoded<Option<TopicId>> {
        let bytes: [u8; 16] = self.array()?;
        Ok((bytes != [0; 16]).then(|| TopicId::from_bytes(bytes)))
    }

    fn unsigned_varint(&mut self) -> Decoded<u32> {
        let mut number = 0;
        for shift in (0..35).step_by(7) {
            let [byte] = self.array()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return u32::try_from(number).or_else(|_| self.malformed("a number is too large"));
            }
        }
        self.malformed("a number is too long")
    }

    /// Reads a length, or `None` for null.
    fn length(&mut self, width: Width) -> Decoded<Option<usize>> {
        let signed = match (self.encoding, width) {
            (Encoding::Flexible, _) => i64::from(self.unsigned_varint()?) - 1,
            (Encoding::Classic, Width::Bits16) => self.i16()?.into(),
            (Encoding::Classic, Width::Bits32) => self.i32()?.into(),
        };
        match usize::try_from(signed) {
            Ok(length) => Ok(Some(length)),
            Err(_) if signed == -1 => Ok(None),
            Err(_) => self.malformed("a length is negative"),
        }
    }

    pub(crate) fn nullable_string(&mut self) -> Decoded<Option<&'a str>> {
        let Some(length) = self.length(Width::Bits16)? else {
            return Ok(None);
        };
        if length > MAX_STRING {
            return self.malformed("a string is too long");
        }
        self.longest_name = self.longest_name.max(length);

        let bytes = self.take(length)?;
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(Some(text)),
            Err(_) => self.malformed("the preceding string is not UTF-8"),
        }
    }

    pub(crate) fn string(&mut self) -> Decoded<&'a str> {
        match self.nullable_string()? {
            Some(text) => Ok(text),
            None => self.malformed("the preceding string must not be null"),
        }
    }

    /// Reads an opaque byte string. Null counts as empty.
    pub(crate) fn bytes(&mut self) -> Decoded<&'a [u8]> {
        let length = self.length(Width::Bits32)?;
        self.take(length.unwrap_or(0))
    }

    /// Like [`Self::bytes`], but the message may end within the field. All enclosing calls of [`Self::each`] then end as well.
    pub(crate) fn bytes_or_rest(&mut self) -> Decoded<&'a [u8]> {
        let length = self.length(Width::Bits32)?.unwrap_or(0);
        self.is_cut_off = length > self.bytes.len();
        self.take(length.min(self.bytes.len()))
    }

    /// Whether the message has ended within the field that [`Self::bytes_or_rest`] has read last.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// Reads an array of numbers or strings, whose items have no tagged fields.
    pub(crate) fn nullable_list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<Option<Vec<T>>> {
        let Some(count) = self.length(Width::Bits32)? else {
            return Ok(None);
        };

        // Every item takes at least one byte.
        if count > self.bytes.len() {
            return self.malformed("an array is longer than the request");
        }
        match self.remaining_items.checked_sub(count) {
            Some(remaining) => self.remaining_items = remaining,
            None => return self.malformed(TOO_MANY_ITEMS),
        }

        let longest_name = self.longest_name;
        match self
            .remaining_repeated_bytes
            .checked_sub(count.saturating_mul(longest_name))
        {
            Some(remaining) => self.remaining_repeated_bytes = remaining,
            None => return self.malformed("an array is too long for the name before it"),
        }

        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(item(self)?);
            self.longest_name = longest_name;
        }
        Ok(Some(items))
    }

    /// Like [`Self::nullable_list`], but rejects null.
    pub(crate) fn list<T>(&mut self, item: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Vec<T>> {
        match self.nullable_list(item)? {
            Some(items) => Ok(items),
            None => self.malformed("the preceding array must not be null"),
        }
    }

    /// Reads an array of structures, and skips the tagged fields of each.
    pub(crate) fn nullable_structs<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<Option<Vec<T>>> {
        self.nullable_list(|reader| {
            let item = read(reader)?;
            reader.tags()?;
            Ok(item)
        })
    }

    /// Like [`Self::nullable_structs`], but rejects null.
    pub(crate) fn structs<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<Vec<T>> {
        self.list(|reader| {
            let item = read(reader)?;
            reader.tags()?;
            Ok(item)
        })
    }

    /// Calls `read` for each structure of an array, and skips its tagged fields. Null counts as empty. Nothing is allocated.
    pub(crate) fn each(&mut self, mut read: impl FnMut(&mut Self) -> Decoded<()>) -> Decoded<()> {
        let count = self.length(Width::Bits32)?.unwrap_or(0);
        match self.remaining_items.checked_sub(count) {
            Some(remaining) => self.remaining_items = remaining,
            None => return self.malformed("there are too many array items"),
        }

        for _ in 0..count {
            read(self)?;
            if self.is_cut_off {
                break;
            }
            self.tags()?;
        }
        Ok(())
    }

    /// Skips an array of 32-bit numbers.
    pub(crate) fn skip_i32s(&mut self) -> Decoded<()> {
        let count = self.length(Width::Bits32)?.unwrap_or(0);
        self.take(count.saturating_mul(4)).map(drop)
    }

    /// Skips the tagged fields at the end of a structure, if the version has any.
    pub(crate) fn tags(&mut self) -> Decoded<()> {
        if self.encoding == Encoding::Classic {
            return Ok(());
        }
        for _ in 0..self.unsigned_varint()? {
            let _tag = self.unsigned_varint()?;
            let size = self.unsigned_varint()?;
            self.take(size as usize)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_length_beyond_the_request_costs_nothing() {
        let two_billion = i32::MAX.to_be_bytes();
        let list = Reader::new(&two_billion, 0, Encoding::Classic).list(|reader| reader.i8());
        let what = "an array is longer than the request";
        assert_eq!(list, Err(Malformed { at: 4, what }));
        let empty_strings = vec![1; MAX_ITEMS * BYTES_PER_ITEM];
        let mut many = [&[0xc1, 0x9a, 0x0c][..], &empty_strings].concat();
        let read = |bytes: &[u8]| {
            Reader::new(bytes, 0, Encoding::Flexible).list(|reader| reader.string().map(drop))
        };
        assert_eq!(read(&many).map(|items| items.len()), Ok(MAX_ITEMS));
        many[0] += 1;
        assert!(read(&many).is_err());
        let many_tags = [0xff, 0xff, 0xff, 0xff, 0x0f];
        assert!(
            Reader::new(&many_tags, 0, Encoding::Flexible)
                .tags()
                .is_err()
        );
    }

    #[test]
    fn the_item_limit_depends_on_the_size_and_on_the_caller() {
        let is_accepted = |count: usize, length: usize, has_permissions: bool| {
            let mut bytes = (count as u32).to_be_bytes().to_vec();
            bytes.resize(length, 0);

            let mut reader = Reader::new(&bytes, 0, Encoding::Classic);
            if !has_permissions {
                reader.limit_to_base_items();
            }
            reader.list(Reader::i8).is_ok()
        };

        assert!(is_accepted(BASE_ITEMS + 20_000, 60_000, true));
        assert!(!is_accepted(BASE_ITEMS + 20_001, 60_000, true));
        assert!(is_accepted(BASE_ITEMS, 60_000, false));
        assert!(!is_accepted(BASE_ITEMS + 1, 60_000, false));
    }

    #[test]
    fn a_long_name_cannot_have_a_long_array() {
        let read = |name_bytes: i16, count: i32| {
            let mut bytes = name_bytes.to_be_bytes().to_vec();
            bytes.resize(2 + name_bytes as usize, b'a');
            bytes.extend(count.to_be_bytes());
            bytes.resize(bytes.len() + 4 * count as usize, 0);

            let mut reader = Reader::new(&bytes, 0, Encoding::Classic);
            reader.string()?;
            reader.list(Reader::i32).map(drop)
        };

        assert_eq!(read(249, 200_000), Ok(()));
        assert_eq!(read(i16::MAX, 1_000), Ok(()));
        assert!(read(i16::MAX, 2_000).is_err());
    }

    #[test]
    fn a_compact_string_is_no_longer_than_an_ordinary_one() {
        let mut bytes = vec![0x80, 0x80, 0x02];
        bytes.resize(40_000, b'a');
        let read = |bytes: &[u8]| {
            Reader::new(bytes, 0, Encoding::Flexible)
                .string()
                .map(str::len)
        };

        assert_eq!(read(&bytes), Ok(MAX_STRING));
        bytes[0] += 1;
        assert!(read(&bytes).is_err());
    }

    #[test]
    fn null_is_told_from_empty() {
        for (encoding, null, empty) in [
            (Encoding::Classic, &[0xff, 0xff][..], &[0, 0][..]),
            (Encoding::Flexible, &[0], &[1]),
        ] {
            let read = |bytes| Reader::new(bytes, 0, encoding).nullable_string();
            assert_eq!(read(null), Ok(None));
            assert_eq!(read(empty), Ok(Some("")));
            assert!(Reader::new(null, 0, encoding).string().is_err());
        }
        let below_null = i16::to_be_bytes(-2);
        assert!(
            Reader::new(&below_null, 0, Encoding::Classic)
                .nullable_string()
                .is_err()
        );
    }
}
