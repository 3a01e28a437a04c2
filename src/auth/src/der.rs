//! A strict DER parser (ITU-T X.690), for the parts of a certificate whose exact bytes matter.

/// One encoded value with a single-byte tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DerElement<'a> {
    /// The identifier byte, such as 0x30 for a sequence.
    pub tag: u8,
    /// The bytes after the tag and the length.
    pub content: &'a [u8],
    /// The tag, the length and the content.
    pub encoded: &'a [u8],
}

impl<'a> DerElement<'a> {
    /// Parses exactly one element. Returns `None` if it is truncated, is followed by other bytes, or has a length that is
    /// not in its shortest form.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        Self::first(bytes).filter(|element| element.encoded.len() == bytes.len())
    }

    /// The elements of a sequence or a set. Returns `None` if one is malformed.
    pub fn children(self) -> Option<Vec<Self>> {
        let mut children = Vec::new();
        let mut rest = self.content;
        while !rest.is_empty() {
            let child = Self::first(rest)?;
            rest = &rest[child.encoded.len()..];
            children.push(child);
        }
        Some(children)
    }

    /// Parses the element at the start of `bytes`, and ignores what follows it.
    fn first(bytes: &'a [u8]) -> Option<Self> {
        // A length below 0x80 takes one byte. Otherwise, 0x81 or 0x82 announces a length of one or two bytes.
        let (start, length): (usize, usize) = match *bytes {
            [_, length @ 0..=0x7f, ..] => (2, length.into()),
            [_, 0x81, length @ 0x80..=0xff, ..] => (3, length.into()),
            [_, 0x82, high @ 1..=0xff, low, ..] => (4, u16::from_be_bytes([high, low]).into()),
            _ => return None,
        };
        let encoded = bytes.get(..start + length)?;

        Some(Self {
            tag: encoded[0],
            content: &encoded[start..],
            encoded,
        })
    }
}
