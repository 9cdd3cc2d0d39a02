//! Interprets a fuzzer's bytes from the front, as small numbers, lengths and pieces.
//!
//! Missing bytes read as zeros and empty pieces. So every input has a meaning, and a longer input continues what its
//! beginning does. This lets libFuzzer combine inputs.

/// The bytes that are left.
pub struct Script<'a> {
    rest: &'a [u8],
}

impl<'a> Script<'a> {
    pub fn new(bytes: &'a [u8]) -> Script<'a> {
        Script { rest: bytes }
    }

    pub fn is_over(&self) -> bool {
        self.rest.is_empty()
    }

    pub fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.rest.split_first() else { return 0 };
        self.rest = rest;
        *first
    }

    /// A number from 0 to `below` - 1.
    pub fn below(&mut self, below: usize) -> usize {
        usize::from(self.byte()) % below.max(1)
    }

    pub fn short(&mut self) -> u16 {
        u16::from_be_bytes([self.byte(), self.byte()])
    }

    /// Usually a small number from 0 to 239, sometimes one of the large numbers that often cause bugs.
    pub fn number(&mut self) -> u64 {
        const GREAT: [u64; 16] = [
            u64::MAX,
            u64::MAX - 1,
            u64::MAX / 2,
            1 << 62,
            (1 << 62) - 1,
            1 << 48,
            1 << 32,
            u32::MAX as u64,
            u32::MAX as u64 - 1,
            1 << 31,
            1 << 24,
            65536,
            65535,
            1000,
            512,
            256,
        ];
        match self.byte() {
            great @ 240.. => GREAT[usize::from(great - 240)],
            small => small.into(),
        }
    }

    /// Some bytes, after their length in one byte.
    pub fn piece(&mut self) -> &'a [u8] {
        let len = usize::from(self.byte());
        self.take(len)
    }

    /// Some bytes, after their length in two bytes.
    pub fn long_piece(&mut self) -> &'a [u8] {
        let len = usize::from(self.short());
        self.take(len)
    }

    pub fn take(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(len.min(self.rest.len()));
        self.rest = rest;
        taken
    }

    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }
}

/// Damages `bytes` as a piece of script says. Each change takes three bytes: an offset, and a mask for XOR, where 0
/// cuts off everything from that offset.
pub fn damage(bytes: &mut Vec<u8>, how: &[u8]) {
    for &[high, low, mask] in how.as_chunks().0 {
        if bytes.is_empty() {
            return;
        }
        let at = usize::from(u16::from_be_bytes([high, low])) % bytes.len();
        match mask {
            0 => bytes.truncate(at),
            mask => bytes[at] ^= mask,
        }
    }
}
