//! Reads declarations of C and writes those of Rust.

use std::fmt::Write as _;

use crate::tokens::{Token, tokens};

type Outcome<T> = Result<T, String>;

/// The declarations of a header.
pub fn translate(header: &str) -> Outcome<String> {
    let mut reader = Reader {
        tokens: tokens(header),
        next: 0,
    };
    let (mut types, mut functions) = (String::new(), String::new());
    while reader.next < reader.tokens.len() {
        if reader.takes("typedef") {
            types += &reader.opaque()?;
        } else if reader.takes("enum") {
            types += &reader.constants()?;
        } else {
            functions += &reader.function()?;
        }
    }
    Ok(format!("{types}extern \"C\" {{\n{functions}}}\n"))
}

struct Reader<'a> {
    tokens: Vec<Token<'a>>,
    next: usize,
}

impl<'a> Reader<'a> {
    /// `typedef struct name name;`
    fn opaque(&mut self) -> Outcome<String> {
        self.take("struct")?;
        let name = self.word()?;
        self.take(name)?;
        self.take(";")?;
        Ok(format!(
            "#[repr(C)]\n#[derive(Copy, Clone)]\npub struct {name} {{\n    _unused: [u8; 0],\n}}\n"
        ))
    }

    /// `enum { first = 0, second };`
    fn constants(&mut self) -> Outcome<String> {
        let mut written = String::new();
        let mut value: u32 = 0;
        self.take("{")?;
        while !self.takes("}") {
            let name = self.word()?;
            if self.takes("=") {
                let number = self.word()?;
                value = number.parse().map_err(|_| self.unexpected())?;
            }
            let _ = writeln!(written, "pub const {name}: libc::c_uint = {value};");
            value += 1;
            if !self.takes(",") {
                self.take("}")?;
                break;
            }
        }
        self.take(";")?;
        Ok(written)
    }

    /// `extern MACRO type name(parameters);`, where the macro says how Windows finds it. Some lack both.
    fn function(&mut self) -> Outcome<String> {
        self.takes("extern");
        if self
            .peek()
            .starts_with(|first: char| first.is_ascii_uppercase())
        {
            self.next += 1;
        }
        let returned = self.kind()?.name;
        let name = self.word()?;
        let parameters = self.parameters()?;
        self.take(";")?;
        Ok(format!(
            "    pub fn {name}({parameters}){};\n",
            result(&returned)
        ))
    }

    /// `(type, type name, type (*name)(parameters))`
    fn parameters(&mut self) -> Outcome<String> {
        self.take("(")?;
        let mut written = Vec::new();
        loop {
            let Kind {
                name: mut kind,
                constant,
            } = self.kind()?;
            if self.takes("(") {
                self.take("*")?;
                self.word()?;
                self.take(")")?;
                let inner = self.parameters()?;
                kind = format!("Option<unsafe extern \"C\" fn({inner}){}>", result(&kind));
            } else if !matches!(self.peek(), "," | ")" | "[") {
                self.word()?;
            }
            if self.takes("[") {
                self.take("]")?;
                kind = format!("{} {kind}", pointer(constant));
            }
            if kind == VOID {
                // No parameters, which only stands alone.
                self.take(")")?;
                return if written.is_empty() {
                    Ok(String::new())
                } else {
                    Err(self.unexpected())
                };
            }
            written.push(format!("arg{}: {kind}", written.len() + 1));
            if !self.takes(",") {
                self.take(")")?;
                return Ok(written.join(", "));
            }
        }
    }

    /// `const char* const*`: what is constant stands before the star that points to it.
    fn kind(&mut self) -> Outcome<Kind> {
        let mut constant = self.takes("const");
        let unsigned = self.takes("unsigned");
        let base = self.word()?;
        let mut written = match (unsigned, base) {
            (true, "char") => "libc::c_uchar",
            (true, "int") => "libc::c_uint",
            (true, _) => return Err(self.unexpected()),
            (false, "void") => VOID,
            (false, "char") => "libc::c_char",
            (false, "int") => "libc::c_int",
            (false, "float") => "f32",
            (false, "double") => "f64",
            (false, "bool") => "bool",
            (false, "size_t") => "usize",
            (false, "int32_t") => "i32",
            (false, "int64_t") => "i64",
            (false, "uint32_t") => "u32",
            (false, "uint64_t") => "u64",
            (false, name) if name.starts_with("rocksdb_") => name,
            (false, _) => return Err(self.unexpected()),
        }
        .to_owned();
        constant |= self.takes("const");
        while self.takes("*") {
            written = format!("{} {written}", pointer(constant));
            constant = self.takes("const");
        }
        Ok(Kind {
            name: written,
            constant,
        })
    }

    fn peek(&self) -> &'a str {
        self.tokens.get(self.next).map_or("", |token| token.text)
    }

    fn takes(&mut self, expected: &str) -> bool {
        let is_there = self.peek() == expected;
        self.next += usize::from(is_there);
        is_there
    }

    fn take(&mut self, expected: &str) -> Outcome<()> {
        if self.takes(expected) {
            return Ok(());
        }
        self.next += 1;
        Err(format!(
            "{}, where {expected:?} should be",
            self.unexpected()
        ))
    }

    fn word(&mut self) -> Outcome<&'a str> {
        let word = self.peek();
        self.next += 1;
        if word.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_') {
            Ok(word)
        } else {
            Err(self.unexpected())
        }
    }

    /// About what was read last.
    fn unexpected(&self) -> String {
        match self.tokens.get(self.next.saturating_sub(1)) {
            Some(token) => format!("line {}: {:?} is not understood", token.line, token.text),
            None => "it ends in the middle of a declaration".to_owned(),
        }
    }
}

/// A type as Rust writes it, and whether its value is constant, which Rust only says of what is pointed to.
struct Kind {
    name: String,
    constant: bool,
}

const VOID: &str = "libc::c_void";

fn pointer(constant: bool) -> &'static str {
    if constant { "*const" } else { "*mut" }
}

fn result(kind: &str) -> String {
    if kind == VOID {
        String::new()
    } else {
        format!(" -> {kind}")
    }
}

#[cfg(test)]
mod tests {
    use super::translate;

    #[test]
    fn each_kind_of_declaration_is_written_as_the_original_does() {
        let header = "/* no\n code */\n#ifdef __cplusplus\nextern \"C\" {\n#endif\n\
            typedef struct rocksdb_t rocksdb_t;\n\
            enum { rocksdb_a = 3, rocksdb_b, };  // after 3\n\
            const char* rocksdb_name(void);\n\
            extern ROCKSDB_LIBRARY_API void rocksdb_all(\n\
                const rocksdb_t* db, unsigned char, const char* const names[], size_t sizes[],\n\
                int (*compare)(void*, const char* a), double);\n\
            #ifdef __cplusplus\n}\n#endif\n";
        let written = translate(header).unwrap();
        let (types, functions) = written.split_once("extern \"C\" {\n").unwrap();
        assert_eq!(
            types,
            "#[repr(C)]\n#[derive(Copy, Clone)]\npub struct rocksdb_t {\n    _unused: [u8; 0],\n}\n\
             pub const rocksdb_a: libc::c_uint = 3;\npub const rocksdb_b: libc::c_uint = 4;\n"
        );
        assert_eq!(
            functions,
            "    pub fn rocksdb_name() -> *const libc::c_char;\n    \
             pub fn rocksdb_all(arg1: *const rocksdb_t, arg2: libc::c_uchar, arg3: *const *const libc::c_char, \
             arg4: *mut usize, arg5: Option<unsafe extern \"C\" fn(arg1: *mut libc::c_void, arg2: *const libc::c_char) \
             -> libc::c_int>, arg6: f64);\n}\n"
        );
    }

    #[test]
    fn what_is_not_understood_is_refused_with_its_line() {
        for (header, said) in [
            ("\nstruct rocksdb_t { int a; };", "line 2: \"struct\""),
            ("extern long rocksdb_x(void);", "line 1: \"long\""),
            ("extern unsigned long rocksdb_x(void);", "line 1: \"long\""),
            ("extern int rocksdb_x(int, void);", "line 1: \")\""),
            ("enum { rocksdb_a = -1 };", "line 1: \"-\""),
            ("typedef struct rocksdb_t other;", "line 1: \"other\""),
            ("extern int rocksdb_x(int", "in the middle"),
        ] {
            let error = translate(header).unwrap_err();
            assert!(error.contains(said), "{header}: {error}");
        }
    }
}
