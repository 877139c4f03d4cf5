//! Encoders that choose each character's spelling at random.

use std::hash::{DefaultHasher, Hash, Hasher};

/// A source of choices that a seed determines.
pub(super) struct Dice(DefaultHasher);

impl Dice {
    pub(super) fn new(seed: u64) -> Self {
        let mut hasher = DefaultHasher::new();
        seed.hash(&mut hasher);
        Self(hasher)
    }

    pub(super) fn below(&mut self, end: usize) -> usize {
        self.0.write_u8(0);
        usize::try_from(self.0.finish() % end as u64).unwrap()
    }

    pub(super) fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.below(choices.len())]
    }

    /// Cuts bytes into chunks of at most 125.
    pub(super) fn split<'a>(&mut self, mut bytes: &'a [u8]) -> Vec<&'a [u8]> {
        let most = *self.pick(&[1, 8, 125]);
        let mut chunks = Vec::new();
        while !bytes.is_empty() {
            let (chunk, rest) = bytes.split_at(bytes.len().min(1 + self.below(most)));
            chunks.push(chunk);
            bytes = rest;
        }
        chunks
    }

    fn hexadecimal(&mut self, number: u32, width: usize) -> String {
        let digits = format!("{number:0width$x}");
        digits.chars().map(|digit| *self.pick(&[digit, digit.to_ascii_uppercase()])).collect()
    }
}

type Encoder = fn(&mut Dice, char) -> String;
const ENCODERS: [Encoder; 3] = [json, percent, html];

/// Encodes a text up to four times. Each pass uses one encoder or mixes them, and leaves some
/// characters as they are, even those that it ought to escape.
pub(super) fn encode(dice: &mut Dice, text: &str) -> String {
    let mut text = text.to_owned();
    for _ in 0..*dice.pick(&[0, 1, 1, 1, 2, 2, 2, 3, 4]) {
        let all = &ENCODERS[..];
        let encoders = *dice.pick(&[all, &all[..1], &all[1..2], &all[2..]]);
        let rarity = if text.len() > 100 { 30 } else { *dice.pick(&[1, 2, 8]) };
        let spell = |character: char| {
            let rarity = if character.is_ascii_alphanumeric() { rarity } else { rarity.min(2) };
            if dice.below(rarity) > 0 || dice.below(10) == 0 {
                return character.to_string();
            }
            dice.pick(encoders)(dice, character)
        };
        text = text.chars().map(spell).collect();
    }
    text
}

fn json(dice: &mut Dice, character: char) -> String {
    match character {
        '"' | '\\' | '/' if dice.below(4) > 0 => format!("\\{character}"),
        '\t' if dice.below(2) == 0 => "\\t".into(),
        _ => {
            let mut units = [0; 2];
            let units = character.encode_utf16(&mut units).iter();
            units.map(|unit| format!("\\u{}", dice.hexadecimal((*unit).into(), 4))).collect()
        }
    }
}

fn percent(dice: &mut Dice, character: char) -> String {
    if character == ' ' && dice.below(2) == 0 {
        return "+".into();
    }
    let text = character.to_string();
    text.bytes().map(|byte| format!("%{}", dice.hexadecimal(byte.into(), 2))).collect()
}

fn html(dice: &mut Dice, character: char) -> String {
    let names: &[&str] = match character {
        '&' => &["amp", "AMP"],
        '<' => &["lt", "LT"],
        '"' => &["quot", "QUOT"],
        '\'' => &["apos"],
        '=' => &["equals"],
        '+' => &["plus"],
        '/' => &["sol"],
        '\\' => &["bsol"],
        '%' => &["percnt"],
        '#' => &["num"],
        ';' => &["semi"],
        '_' => &["lowbar", "UnderBar"],
        '\t' => &["Tab"],
        'é' => &["eacute"],
        '€' => &["euro"],
        _ => &[],
    };
    let width = *dice.pick(&[0, 0, 3, 7]);
    let code = u32::from(character);
    match dice.below(3) {
        0 if !names.is_empty() => format!("&{};", dice.pick(names)),
        1 => format!("&#{code:0width$};"),
        _ => format!("&#{}{};", dice.pick(&['x', 'X']), dice.hexadecimal(code, width)),
    }
}
