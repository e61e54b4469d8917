use super::{Problem, constructor::*};

/// An encoded value that has not been interpreted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Encoded<'a> {
    pub(super) constructor: u8,
    /// The value without its constructor and size. For a described value, the descriptor and the value.
    pub(super) data: &'a [u8],
}

/// A sequence of encoded values.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub(crate) const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads the next value.
    pub(crate) fn value(&mut self) -> Result<Encoded<'a>, Problem> {
        let constructor = self.byte()?;
        if constructor != DESCRIBED {
            return self.data(constructor);
        }
        let described = self.rest;
        // The descriptor may be a described value itself, at any depth.
        let mut values = 2_usize;
        while values > 0 {
            match self.byte()? {
                DESCRIBED => values += 1,
                constructor => {
                    self.data(constructor)?;
                    values -= 1;
                }
            }
        }
        let data = &described[..described.len() - self.rest.len()];
        Ok(Encoded { constructor, data })
    }

    /// Reads the descriptor of a described value. The value comes next.
    pub(crate) fn descriptor(&mut self) -> Result<Encoded<'a>, Problem> {
        match self.byte()? {
            DESCRIBED => self.value(),
            constructor => Err(Problem::Unsupported(constructor)),
        }
    }

    fn data(&mut self, constructor: u8) -> Result<Encoded<'a>, Problem> {
        let size = match constructor >> 4 {
            0x4 => 0,
            0x5 => 1,
            0x6 => 2,
            0x7 => 4,
            0x8 => 8,
            0x9 => 16,
            0xa | 0xc | 0xe => self.byte()?.into(),
            0xb | 0xd | 0xf => self.size()?,
            _ => return Err(Problem::Unsupported(constructor)),
        };
        Ok(Encoded { constructor, data: self.bytes(size)? })
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8], Problem> {
        let (bytes, rest) = self.rest.split_at_checked(count).ok_or(Problem::Truncated)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn byte(&mut self) -> Result<u8, Problem> {
        let (byte, rest) = self.rest.split_first().ok_or(Problem::Truncated)?;
        self.rest = rest;
        Ok(*byte)
    }

    fn size(&mut self) -> Result<usize, Problem> {
        let (size, rest) = self.rest.split_first_chunk().ok_or(Problem::Truncated)?;
        self.rest = rest;
        Ok(u32::from_be_bytes(*size) as usize)
    }
}

impl<'a> Encoded<'a> {
    pub(crate) const fn is_null(self) -> bool {
        self.constructor == NULL
    }

    pub(crate) fn as_bool(self) -> Option<bool> {
        match self.constructor {
            TRUE => Some(true),
            FALSE => Some(false),
            BOOLEAN => Some(self.data != [0]),
            _ => None,
        }
    }

    /// Returns the number if it is of an unsigned type.
    pub(crate) fn as_unsigned(self) -> Option<u64> {
        match self.constructor {
            UINT_0 | ULONG_0 | UBYTE | UINT_8 | ULONG_8 | USHORT | UINT | ULONG => {
                Some(self.data.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
            }
            _ => None,
        }
    }

    /// Returns the text of a string or symbol.
    pub(crate) fn as_text(self) -> Option<Result<&'a str, Problem>> {
        match self.constructor {
            STRING_8 | STRING_32 | SYMBOL_8 | SYMBOL_32 => {
                Some(std::str::from_utf8(self.data).map_err(|_| Problem::NotUtf8))
            }
            _ => None,
        }
    }

    /// Returns the fields of a composite type.
    pub(crate) fn fields(self) -> Result<Elements<'a>, Problem> {
        match self.constructor {
            LIST_0 | LIST_8 | LIST_32 => self.elements(),
            constructor => Err(Problem::Unsupported(constructor)),
        }
    }

    pub(crate) const fn is_map(self) -> bool {
        matches!(self.constructor, MAP_8 | MAP_32)
    }

    /// Returns the elements of a list or array, or the alternating keys and values of a map.
    pub(crate) fn elements(self) -> Result<Elements<'a>, Problem> {
        let mut cursor = Cursor::new(self.data);
        let (left, is_array) = match self.constructor {
            LIST_0 => (0, false),
            LIST_8 | MAP_8 => (cursor.byte()?.into(), false),
            LIST_32 | MAP_32 => (cursor.size()?, false),
            ARRAY_8 => (cursor.byte()?.into(), true),
            ARRAY_32 => (cursor.size()?, true),
            constructor => return Err(Problem::Unsupported(constructor)),
        };
        let shared = if is_array && left > 0 { Some(cursor.byte()?) } else { None };
        // Elements without data are refused: ten bytes could encode 2^32 of them.
        if let Some(constructor @ NULL..=0x4f) = shared {
            return Err(Problem::Unsupported(constructor));
        }
        Ok(Elements { cursor, left, shared })
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Elements<'a> {
    cursor: Cursor<'a>,
    left: usize,
    /// The constructor of all elements of an array.
    shared: Option<u8>,
}

impl<'a> Elements<'a> {
    /// The encoded elements that have not been read.
    pub(crate) const fn rest(&self) -> &'a [u8] {
        self.cursor.rest()
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = Result<Encoded<'a>, Problem>;

    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let element = match self.shared {
            Some(constructor) => self.cursor.data(constructor),
            None => self.cursor.value(),
        };
        if element.is_err() {
            self.left = 0;
        }
        Some(element)
    }
}
