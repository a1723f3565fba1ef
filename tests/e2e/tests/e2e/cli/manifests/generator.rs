//! Generates manifest files that use the corners of YAML and JSON. Some of the files are invalid.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const API_VERSION: &str = "example.com/v1";
const MAX_DEPTH: usize = 3;

#[rustfmt::skip]
const WORDS: &[&str] = &[
    "y", "Y", "n", "N", "yes", "Yes", "YES", "yEs", "no", "No", "NO", "on", "On", "ON", "off", "Off", "OFF", "oFF",
    "true", "True", "TRUE", "tRUE", "false", "False", "FALSE", "~", "null", "Null", "NULL", "nULL", "<<", "=",
    "0755", "0644", "-0600", "0o17", "089", "0x1F", "0b101", "0b-1", "1_000", "1.0", "1.10", "1e3", "12e03", "1e999",
    "9223372036854775807", "9223372036854775808", "-9223372036854775809", "18446744073709551616", "1.234567e18",
    "0xFFFFFFFFFFFFFFFF", "+0xFFFFFFFFFFFFFFFF", "1e21", "1e-7", "-0.0", ".5", ".5_5", "._5", "+inf", "NaN",
    "12:30:45", "2024-01-02", "2024-01-02T03:04:05Z", "1.2.3", "100m", "1Gi", "http://a/b#c", "two words", "é😀",
];
const NUMBER_PARTS: &[&str] = &[
    "0", "0", "1", "1", "7", "9", "42", "_", ".", "e", "E", "+", "-1", "0x", "0o", "0b", "0B", "f",
];
#[rustfmt::skip]
const STRINGS: &[&str] = &[
    r#""it\'s""#, r#""a\\'b""#, r"'c:\'", r"a\'b", "'it''s'", r#""\t\n\x41\u00e9\U0001F600\e\0\_\N\L""#, "''",
    "!!binary aGk=", "!!binary /+KC", "!!timestamp 2024-01-02", "!!float 1", "!!int '010'", "!!bool 'no'",
    "[a:, 'b:,', c::]", "{a: b:}",
];
const TAGS: &[&str] = &[
    "!!str", "!!str", "!", "!custom", "!!int", "!!float", "!!bool", "!!null",
];
/// Keys that stay distinct when they are converted to strings. If two collide, kubectl picks one at random.
#[rustfmt::skip]
const KEYS: &[&str] = &[
    "a", "b", "c", "d", "a", "b", "'a'", "y", "on", "no", "'no'", "'<<'", "010", "0x10", "80", "1.50", "1e6", "1e-5",
    "3.14159265358979", "1e60", "2024-01-02", "a.b/c", "é",
];
const BLOCK_HEADERS: &[&str] = &["|", "|-", "|+", ">", ">-", ">+", "|2", "| # comment"];
const BLOCK_LINES: &[&str] = &[
    "no",
    "",
    "  indented",
    "# text",
    "---",
    "a: b ",
    r#""it\'s""#,
];
const INVALID_VALUES: &[&str] = &[
    ".inf",
    ".NaN",
    "*unknown",
    "{<<: 1}",
    "{~: 1}",
    "{[a]: 1}",
    "!!binary a",
    "[a",
    "a: b",
    "@a",
];
const SEPARATORS: &[&str] = &[
    "---\n",
    "--- # comment\n",
    "---# comment\n",
    "...\n---\n",
    "---\n# empty\n---\n",
    "---\n\u{feff}",
];
#[rustfmt::skip]
const JSON_VALUES: &[&str] = &[
    "1.0", "1e3", "-2.50", "1E-7", "9223372036854775807", "9223372036854775809", "null", r#""no""#, r#""0755""#,
    r#"{"<<": {"a": 1}}"#, r#"{"a": 1, "a": 2}"#, "[1,\t2]", r#""}{""#,
];

#[rustfmt::skip]
const TYPOS: &[&str] = &[
    "", " ", "\t", "\n", "\r", ":", ",", "-", "?", "#", "!", "&", "*", "|", ">", "%", "'", "\"", "\\", "[", "]", "{", "}",
    "\u{feff}", "\u{a0}",
];

pub struct Generator {
    seed: u64,
    random: ChaCha8Rng,
    objects: usize,
    /// The anchors that the current document has defined.
    anchors: Vec<String>,
}

impl Generator {
    /// The generator's objects are Samples named `SEED-NUMBER`.
    pub fn new(seed: u64) -> Generator {
        Generator {
            seed,
            random: ChaCha8Rng::seed_from_u64(seed),
            objects: 0,
            anchors: Vec::new(),
        }
    }

    /// Returns a file with one or more documents, in one of the encodings that editors use.
    pub fn file(&mut self) -> Vec<u8> {
        let mut text = match self.random.random_range(0..10) {
            0 => self.json_stream(),
            1 => self.json_document() + "\n---\n" + &self.yaml_stream(),
            _ => self.yaml_stream(),
        };
        if self.random.random_bool(0.3) {
            text.truncate(text.trim_end().len());
        }
        if self.random.random_bool(0.2) {
            text = text.replace('\n', "\r\n");
        }

        let marked = format!("\u{feff}{text}");
        match self.random.random_range(0..10) {
            0 => marked.into_bytes(),
            1 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            2 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            _ => text.into_bytes(),
        }
    }

    /// Returns a YAML document with one character of its `spec` inserted, replaced or deleted.
    pub fn mistyped_document(&mut self) -> String {
        let mut text = self.yaml_document();
        let start = text.find("first").expect("the spec starts with this key");
        let offset = text.floor_char_boundary(self.random.random_range(start..text.len()));
        if self.random.random_bool(0.5) {
            text.remove(offset);
        }
        text.insert_str(offset, self.pick(TYPOS));
        text
    }

    pub fn yaml_document(&mut self) -> String {
        self.anchors.clear();
        let name = self.next_name();
        let mut text =
            format!("apiVersion: {API_VERSION}\nkind: Sample\nmetadata: {{name: {name}}}\nspec:\n");
        text += &format!("  first: &first {{a: {}, b: 1}}\n", self.scalar());
        text += &format!("  second: &second {{b: 2, c: {}}}\n", self.scalar());
        text += &self.block_mapping(1);
        if self.random.random_bool(0.03) {
            text += &format!("  invalid: {}\n", self.pick(INVALID_VALUES));
        }
        text
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices.choose(&mut self.random).expect("there are choices")
    }

    /// Joins one to four generated parts.
    fn several(&mut self, separator: &str, mut part: impl FnMut(&mut Self) -> String) -> String {
        let count = self.random.random_range(1..=4);
        let parts: Vec<String> = (0..count).map(|_| part(self)).collect();
        parts.join(separator)
    }

    fn next_name(&mut self) -> String {
        self.objects += 1;
        format!("{}-{}", self.seed, self.objects)
    }

    fn yaml_stream(&mut self) -> String {
        let separator = self.pick(SEPARATORS);
        self.several(separator, Self::yaml_document)
    }

    fn json_stream(&mut self) -> String {
        let separator = self.pick(&["", " ", "\n", "\n\n", "\n---\n"]);
        self.several(separator, Self::json_document)
    }

    fn json_document(&mut self) -> String {
        let (kind, fields) = match self.random.random_range(0..8) {
            0 => {
                let items =
                    self.several(",", |generator| format!("{{{}}}", generator.json_fields()));
                ("SampleList", format!(r#""items": [{items}]"#))
            }
            1 => {
                let items = self.several(",", Self::json_object);
                ("List", format!(r#""items": [{items}]"#))
            }
            2 => ("List", r#""items": null"#.to_owned()),
            _ => return self.json_object(),
        };
        format!(r#"{{"apiVersion": "{API_VERSION}", "kind": "{kind}", {fields}}}"#)
    }

    fn json_object(&mut self) -> String {
        let fields = self.json_fields();
        format!(r#"{{"apiVersion": "{API_VERSION}", "kind": "Sample", {fields}}}"#)
    }

    fn json_fields(&mut self) -> String {
        let name = self.next_name();
        let values = self.several(",\n", |generator| generator.pick(JSON_VALUES).to_owned());
        format!(r#""metadata": {{"name": "{name}"}}, "spec": {{"values": [{values}]}}"#)
    }

    fn block_mapping(&mut self, depth: usize) -> String {
        let indent = "  ".repeat(depth);
        self.several("", |generator| {
            if generator.random.random_bool(0.15) {
                return format!("{indent}{}\n", generator.merge());
            }
            let key = generator.pick(KEYS);
            format!("{indent}{key}:{}", generator.block_value(depth + 1))
        })
    }

    /// Returns what follows a `key:` or a `-`, up to and including the last line break.
    fn block_value(&mut self, depth: usize) -> String {
        let indent = "  ".repeat(depth);
        match self.random.random_range(0..10) {
            0 | 1 if depth <= MAX_DEPTH => format!("\n{}", self.block_mapping(depth)),
            2 if depth <= MAX_DEPTH => {
                let items = self.several("", |generator| {
                    format!("{indent}-{}", generator.block_value(depth + 1))
                });
                format!("\n{items}")
            }
            3 => {
                let lines = self.several("", |generator| {
                    format!("{indent}{}\n", generator.pick(BLOCK_LINES))
                });
                format!(" {}\n{indent}text\n{lines}", self.pick(BLOCK_HEADERS))
            }
            4 => format!(" {}\n{indent}{}\n", self.word(), self.word()),
            _ => format!(
                " {}{}\n",
                self.flow_value(depth),
                self.pick(&["", "", " # no", "\t"])
            ),
        }
    }

    fn flow_value(&mut self, depth: usize) -> String {
        match self.random.random_range(0..10) {
            0 if depth <= MAX_DEPTH => format!(
                "[{}]",
                self.several(", ", |generator| generator.flow_value(depth + 1))
            ),
            1 if depth <= MAX_DEPTH => format!(
                "{{{}}}",
                self.several(", ", |generator| generator.flow_entry(depth + 1))
            ),
            2 => {
                let anchor = self.pick(&["p", "q"]);
                self.anchors.push(anchor.to_owned());
                format!("&{anchor} {}", self.scalar())
            }
            3 => match self.anchors.choose(&mut self.random) {
                Some(anchor) => format!("*{anchor}"),
                None => "*first".to_owned(),
            },
            _ => self.scalar(),
        }
    }

    fn flow_entry(&mut self, depth: usize) -> String {
        match self.random.random_range(0..8) {
            0 => self.merge(),
            1 => self.pick(KEYS).to_owned(),
            _ => format!("{}: {}", self.pick(KEYS), self.flow_value(depth)),
        }
    }

    fn merge(&mut self) -> String {
        let key = self.pick(&["<<", "<<", "!!merge <<", "! <<"]);
        let sources = self.pick(&[
            "*first",
            "[*first, *second]",
            "[*second, {b: 3}]",
            "{<<: *second, c: 4}",
            "[]",
        ]);
        format!("{key}: {sources}")
    }

    fn scalar(&mut self) -> String {
        match self.random.random_range(0..50) {
            0 => format!("{} {}", self.pick(TAGS), self.word()),
            1..6 => format!("'{}'", self.word()),
            6..10 => format!("\"{}\"", self.word()),
            10..15 => self.pick(STRINGS).to_owned(),
            _ => self.word(),
        }
    }

    fn word(&mut self) -> String {
        if self.random.random_bool(0.5) {
            return self.pick(WORDS).to_owned();
        }
        self.several("", |generator| generator.pick(NUMBER_PARTS).to_owned())
    }
}
