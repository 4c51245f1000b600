//! The hash by which the index of a folder orders names: "half MD4" of unsigned bytes.

/// The superblock states it. These are the initial values of MD4.
pub(super) const SEED: [u32; 4] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];
/// ext4's number for this hash.
pub(super) const HALF_MD4: u8 = 1;
/// The even value after this one marks the end of a folder.
const MAX_HASH: u32 = 0xffff_fffc;

struct Round {
    mix: fn(u32, u32, u32) -> u32,
    constant: u32,
    words: [usize; 8],
    shifts: [u32; 4],
}

const ROUNDS: [Round; 3] = [
    Round {
        mix: |x, y, z| z ^ (x & (y ^ z)),
        constant: 0,
        words: [0, 1, 2, 3, 4, 5, 6, 7],
        shifts: [3, 7, 11, 19],
    },
    Round {
        mix: |x, y, z| (x & y) | ((x ^ y) & z),
        constant: 0x5a82_7999,
        words: [1, 3, 5, 7, 0, 2, 4, 6],
        shifts: [3, 5, 9, 13],
    },
    Round {
        mix: |x, y, z| x ^ y ^ z,
        constant: 0x6ed9_eba1,
        words: [3, 7, 2, 6, 1, 5, 0, 4],
        shifts: [3, 9, 11, 15],
    },
];

/// The result is even.
pub(super) fn of_name(name: &[u8]) -> u32 {
    let mut state = SEED;
    for start in (0..name.len()).step_by(32) {
        let rest = &name[start..];
        let mut words = [u32::from_le_bytes([rest.len() as u8; 4]); 8];
        for (index, byte) in rest.iter().take(32).enumerate() {
            words[index / 4] = (words[index / 4] << 8) | u32::from(*byte);
        }
        transform(&mut state, &words);
    }
    (state[1] & !1).min(MAX_HASH)
}

fn transform(state: &mut [u32; 4], words: &[u32; 8]) {
    let mut registers = *state;
    for round in &ROUNDS {
        for (step, word) in round.words.iter().enumerate() {
            let [a, b, c, d] = registers;
            let sum = a
                .wrapping_add((round.mix)(b, c, d))
                .wrapping_add(words[*word])
                .wrapping_add(round.constant);
            registers = [d, sum.rotate_left(round.shifts[step % 4]), b, c];
        }
    }

    for (word, register) in state.iter_mut().zip(registers) {
        *word = word.wrapping_add(register);
    }
}
