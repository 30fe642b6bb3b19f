//! Makes a command's text from the line's words and the command's values.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::{env, mem};

use super::places;
use super::quoting::push_quoted;
use super::replacement::{Part, Replacement, select};
use crate::parallel::scan::word::{Quotes, SLOT};

#[derive(Debug)]
enum Piece {
    Text(Vec<u8>),
    /// With the quotes around it, as `places::find` gives them.
    Slot(Replacement, Option<Quotes>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quoting {
    Values,
    /// The values make up the command itself.
    Nothing,
    /// `-q`
    Words,
}

#[derive(Debug)]
pub(super) struct Template {
    /// With `-q` the command's words. Otherwise its text, cut before and after each space.
    words: Vec<Vec<Piece>>,
    quoting: Quoting,
    /// With `-N`, a word that has `{}` is repeated for each value.
    repeats_words: bool,
}

impl Template {
    /// `names` are those of the columns.
    pub(super) fn new(
        command: &[Vec<u8>],
        names: &[Vec<u8>],
        quotes_words: bool,
        repeats_words: bool,
    ) -> anyhow::Result<Self> {
        let text = command.join(&b' ');
        // Perl code may span words, so the whole text is checked even with `-q`.
        let mut pieces = parse(&text, names)?;
        let appended = || Piece::Slot(Replacement::All(Part::Whole), None);
        if quotes_words {
            let words = command.iter().map(|word| parse(word, names));
            let mut words = words.collect::<anyhow::Result<Vec<_>>>()?;
            if !words.iter().flatten().any(Piece::is_slot) {
                words.push(vec![appended()]);
            }
            return Ok(Self { words, quoting: Quoting::Words, repeats_words: false });
        }
        if !pieces.iter().any(Piece::is_slot) {
            pieces = if command.is_empty() {
                vec![]
            } else {
                vec![Piece::Text([&text[..], b" "].concat())]
            };
            pieces.push(appended());
        }
        let quoting = match pieces.first() {
            Some(Piece::Text(text)) if text.iter().any(|&byte| is_space(byte) || byte == b'=') => {
                Quoting::Values
            }
            _ => Quoting::Nothing,
        };
        find_quotes(&mut pieces);
        let mut words = split_at_spaces(pieces);
        if repeats_words && words.iter().any(|word| has_all(word) && !is_balanced(word)) {
            // Each repetition opens or closes quotes, so what we know of them does not hold.
            for piece in words.iter_mut().flatten() {
                if let Piece::Slot(_, quotes) = piece {
                    *quotes = None;
                }
            }
        }
        Ok(Self { words, quoting, repeats_words })
    }

    pub(super) fn fill(&self, number: u64, values: &[Vec<u8>]) -> Vec<u8> {
        let number = number.to_string();
        let filling = Filling { number: number.as_bytes(), values, all: values };
        if self.quoting == Quoting::Words {
            return self.fill_words(filling);
        }
        let trusts_quotes = !self.may_shift_quotes(filling);
        let mut text = Vec::new();
        let mut push_word = |word: &[Piece], filling: Filling<'_>, prefix: &[u8]| {
            text.extend(prefix);
            for piece in word {
                let (replacement, quotes) = match piece {
                    Piece::Text(literal) => {
                        text.extend(literal);
                        continue;
                    }
                    Piece::Slot(replacement, Some(quotes)) if trusts_quotes => {
                        (replacement, *quotes)
                    }
                    Piece::Slot(replacement, _) => (replacement, Quotes::None),
                };
                for (index, value) in filling.texts(*replacement).enumerate() {
                    if index > 0 {
                        text.push(b' ');
                    }
                    match self.quoting {
                        Quoting::Nothing => text.extend(value),
                        _ => push_quoted(&mut text, value, quotes),
                    }
                }
            }
        };
        for word in &self.words {
            if self.repeats_words && values.len() > 1 && has_all(word) {
                for (index, all) in values.chunks(1).enumerate() {
                    push_word(word, Filling { all, ..filling }, if index > 0 { b" " } else { b"" });
                }
            } else {
                push_word(word, filling, b"");
            }
        }
        text
    }

    /// A value in longer quoted text can end those quotes. Later quotes then mean the opposite.
    fn may_shift_quotes(&self, filling: Filling<'_>) -> bool {
        self.words.iter().flatten().any(|piece| match piece {
            Piece::Slot(replacement, None) => {
                filling.texts(*replacement).flatten().any(|byte| b"'\"`\\".contains(byte))
            }
            _ => false,
        })
    }

    fn fill_words(&self, filling: Filling<'_>) -> Vec<u8> {
        let mut text = Vec::new();
        let mut finish = |word: &mut Vec<u8>| {
            if !text.is_empty() {
                text.push(b' ');
            }
            push_quoted(&mut text, &mem::take(word), Quotes::None);
        };
        for pieces in &self.words {
            if filling.values.is_empty()
                && matches!(pieces[..], [Piece::Slot(Replacement::All(_), _)])
            {
                continue;
            }
            let mut word = Vec::new();
            for piece in pieces {
                match piece {
                    Piece::Text(literal) => word.extend(literal),
                    Piece::Slot(replacement, _) => {
                        for (index, value) in filling.texts(*replacement).enumerate() {
                            if index > 0 {
                                finish(&mut word);
                            }
                            word.extend(value);
                        }
                    }
                }
            }
            finish(&mut word);
        }
        text
    }
}

#[derive(Clone, Copy)]
struct Filling<'a> {
    number: &'a [u8],
    values: &'a [Vec<u8>],
    /// What `{}` stands for, which is one value at a time in a repeated word.
    all: &'a [Vec<u8>],
}

impl<'a> Filling<'a> {
    fn texts(self, replacement: Replacement) -> impl Iterator<Item = &'a [u8]> {
        let (one, many, part) = match replacement {
            Replacement::Number => (Some(self.number), &[][..], Part::Whole),
            Replacement::One(position, part) => (select(self.values, position), &[][..], part),
            Replacement::All(part) => (None, self.all, part),
        };
        one.into_iter().chain(many.iter().map(Vec::as_slice)).map(move |value| part.of(value))
    }
}

impl Piece {
    fn is_slot(&self) -> bool {
        matches!(self, Self::Slot(..))
    }

    fn text(&self) -> &[u8] {
        match self {
            Self::Text(text) => text,
            Self::Slot(..) => &[SLOT],
        }
    }
}

fn parse(text: &[u8], names: &[Vec<u8>]) -> anyhow::Result<Vec<Piece>> {
    let mut pieces = Vec::new();
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        if let Some((replacement, length)) = Replacement::parse(&text[at..], names)? {
            pieces.push(Piece::Slot(replacement, None));
            at += length;
            continue;
        }
        match pieces.last_mut() {
            Some(Piece::Text(literal)) => literal.push(byte),
            _ => pieces.push(Piece::Text(vec![byte])),
        }
        at += 1;
    }
    Ok(pieces)
}

fn find_quotes(pieces: &mut [Piece]) {
    let text = Vec::from_iter(pieces.iter().flat_map(Piece::text).copied());
    let mut places = places::find(&text, &exported_function).into_iter();
    for piece in pieces {
        if let Piece::Slot(_, quotes) = piece {
            *quotes = places.next().flatten();
        }
    }
}

fn exported_function(name: &[u8]) -> Option<Vec<u8>> {
    env::var_os(OsStr::from_bytes(&[b"BASH_FUNC_", name, b"%%"].concat()))
        .map(OsStringExt::into_vec)
}

fn split_at_spaces(pieces: Vec<Piece>) -> Vec<Vec<Piece>> {
    let (mut words, mut word) = (Vec::new(), Vec::new());
    for piece in pieces {
        let Piece::Text(text) = piece else {
            word.push(piece);
            continue;
        };
        for run in text.chunk_by(|&left, &right| is_space(left) == is_space(right)) {
            if run.iter().copied().all(is_space) {
                words.extend([mem::take(&mut word), vec![Piece::Text(run.into())]]);
            } else {
                word.push(Piece::Text(run.into()));
            }
        }
    }
    words.push(word);
    words
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n')
}

fn has_all(word: &[Piece]) -> bool {
    word.iter().any(|piece| matches!(piece, Piece::Slot(Replacement::All(_), _)))
}

fn is_balanced(word: &[Piece]) -> bool {
    let count = |quote| word.iter().flat_map(Piece::text).filter(|&byte| byte == quote).count();
    b"'\"`".iter().all(|quote| count(quote) % 2 == 0)
}
