//! Mutations of valid inputs, the same ones each time: flips, cuts, splices, edited lengths.

/// Longer inputs take more time and find nothing more.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// Typical values of a damaged length.
const BOUNDARY_VALUES: [u64; 8] = [0, 1, 0x7f, 0x80, 0xffff, 0x7fff_ffff, 0xffff_ffff, u64::MAX];

pub struct Mutations {
    seeds: Vec<Vec<u8>>,
    random: u64,
}

impl Mutations {
    pub fn new(seeds: Vec<Vec<u8>>) -> Self {
        Mutations {
            seeds,
            random: 20_261_121,
        }
    }

    pub fn next(&mut self) -> Vec<u8> {
        let mut input = self.pick_seed();
        for _ in 0..1 + self.below(4) {
            self.mutate(&mut input);
        }
        input.truncate(INPUT_BYTES_MAX);
        input
    }

    fn mutate(&mut self, input: &mut Vec<u8>) {
        let at = self.below(input.len());
        let length = self.below(24).min(input.len() - at);
        match self.below(8) {
            0 if !input.is_empty() => input[at] ^= 1 << self.below(8),
            1 if !input.is_empty() => input[at] = self.below(256) as u8,
            2 => input.truncate(at),
            3 => drop(input.drain(at..at + length)),
            4 => {
                let other = self.pick_seed();
                let from = self.below(other.len());
                let length = self.below(64);
                let to = (from + length).min(other.len());
                input.splice(at..at, other[from..to].iter().copied());
            }
            5 => {
                let chunk = input[at..at + length].to_vec();
                let count = 1 + self.below(4);
                input.splice(at..at, chunk.repeat(count));
            }
            6 => {
                // Most forms have such little-endian numbers, and bincode has them for long values.
                let number = BOUNDARY_VALUES[self.below(BOUNDARY_VALUES.len())].to_le_bytes();
                let bytes = 1 << self.below(4);
                let varint = [&[[251, 252, 253][self.below(3)]], &number[..]].concat();
                let replacement = if self.below(2) == 0 {
                    &number[..bytes]
                } else {
                    &varint[..]
                };
                let end = (at + replacement.len()).min(input.len());
                input.splice(at..end, replacement.iter().copied());
            }
            _ => {
                let count = self.below(64);
                let byte = self.below(256) as u8;
                input.splice(at..at, std::iter::repeat_n(byte, count));
            }
        }
    }

    fn pick_seed(&mut self) -> Vec<u8> {
        let index = self.below(self.seeds.len());
        self.seeds[index].clone()
    }

    fn below(&mut self, bound: usize) -> usize {
        let step = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = step.wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound.max(1)
    }
}
