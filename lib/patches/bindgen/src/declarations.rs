//! Translates C declarations to Rust.

use std::fmt::Write as _;

use crate::tokens::{Token, tokens};

type ParseResult<T> = Result<T, String>;

/// Translates all declarations in a C header.
pub fn translate(header: &str) -> ParseResult<String> {
    let mut parser = Parser {
        tokens: tokens(header),
        next: 0,
    };
    let mut types = String::new();
    let mut functions = String::new();
    while parser.next < parser.tokens.len() {
        if parser.consume_if("typedef") {
            types += &parser.opaque()?;
        } else if parser.consume_if("enum") {
            types += &parser.constants()?;
        } else {
            functions += &parser.function()?;
        }
    }
    Ok(format!("{types}extern \"C\" {{\n{functions}}}\n"))
}

struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    next: usize,
}

impl<'a> Parser<'a> {
    /// Translates an opaque struct: `typedef struct name name;`.
    fn opaque(&mut self) -> ParseResult<String> {
        self.expect_token("struct")?;
        let name = self.identifier()?;
        self.expect_token(name)?;
        self.expect_token(";")?;
        Ok(format!(
            "#[repr(C)]\n#[derive(Copy, Clone)]\npub struct {name} {{\n    _unused: [u8; 0],\n}}\n"
        ))
    }

    /// Translates an anonymous enum: `enum { first = 0, second };`.
    fn constants(&mut self) -> ParseResult<String> {
        let mut output = String::new();
        let mut value: u32 = 0;
        self.expect_token("{")?;
        while !self.consume_if("}") {
            let name = self.identifier()?;
            if self.consume_if("=") {
                let number = self.identifier()?;
                value = number.parse().map_err(|_| self.unexpected())?;
            }
            let _ = writeln!(output, "pub const {name}: libc::c_uint = {value};");
            value += 1;
            if !self.consume_if(",") {
                self.expect_token("}")?;
                break;
            }
        }
        self.expect_token(";")?;
        Ok(output)
    }

    /// Translates a C function declaration of the form `extern MACRO type name(parameters);` to Rust. The macro
    /// controls Windows DLL linkage and is skipped. Some declarations omit both the macro and `extern`.
    fn function(&mut self) -> ParseResult<String> {
        self.consume_if("extern");
        if self
            .peek()
            .starts_with(|first: char| first.is_ascii_uppercase())
        {
            self.next += 1;
        }
        let returned = self.parse_type()?.name;
        let name = self.identifier()?;
        let parameters = self.parameters()?;
        self.expect_token(";")?;
        Ok(format!(
            "    pub fn {name}({parameters}){};\n",
            return_type(&returned)
        ))
    }

    /// Translates a C parameter list to Rust. A parameter can be unnamed (`type`), named (`type name`) or a function
    /// pointer (`type (*name)(parameters)`).
    fn parameters(&mut self) -> ParseResult<String> {
        self.expect_token("(")?;
        let mut output = Vec::new();
        loop {
            let RustType {
                name: mut kind,
                constant,
            } = self.parse_type()?;
            if self.consume_if("(") {
                self.expect_token("*")?;
                self.identifier()?;
                self.expect_token(")")?;
                let inner = self.parameters()?;
                kind = format!(
                    "Option<unsafe extern \"C\" fn({inner}){}>",
                    return_type(&kind)
                );
            } else if !matches!(self.peek(), "," | ")" | "[") {
                self.identifier()?;
            }

            if self.consume_if("[") {
                self.expect_token("]")?;
                kind = format!("{} {kind}", pointer(constant));
            }
            if kind == VOID {
                // In C, the parameter list `(void)` means that there are no parameters. `void` is rejected if it is not
                // the only entry.
                self.expect_token(")")?;
                return if output.is_empty() {
                    Ok(String::new())
                } else {
                    Err(self.unexpected())
                };
            }

            output.push(format!("arg{}: {kind}", output.len() + 1));
            if !self.consume_if(",") {
                self.expect_token(")")?;
                return Ok(output.join(", "));
            }
        }
    }

    /// Translates a type such as `const char* const*`. Each `const` qualifies the pointee of the following `*`.
    fn parse_type(&mut self) -> ParseResult<RustType> {
        let mut constant = self.consume_if("const");
        let unsigned = self.consume_if("unsigned");
        let base = self.identifier()?;
        let mut output = match (unsigned, base) {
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
        constant |= self.consume_if("const");
        while self.consume_if("*") {
            output = format!("{} {output}", pointer(constant));
            constant = self.consume_if("const");
        }

        Ok(RustType {
            name: output,
            constant,
        })
    }

    fn peek(&self) -> &'a str {
        self.tokens.get(self.next).map_or("", |token| token.text)
    }

    fn consume_if(&mut self, expected: &str) -> bool {
        let matches = self.peek() == expected;
        self.next += usize::from(matches);
        matches
    }

    fn expect_token(&mut self, expected: &str) -> ParseResult<()> {
        if self.consume_if(expected) {
            return Ok(());
        }
        self.next += 1;
        Err(format!("{}, expected {expected:?}", self.unexpected()))
    }

    fn identifier(&mut self) -> ParseResult<&'a str> {
        let word = self.peek();
        self.next += 1;
        if word.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_') {
            Ok(word)
        } else {
            Err(self.unexpected())
        }
    }

    /// Returns an error message about the last token that was read.
    fn unexpected(&self) -> String {
        match self.tokens.get(self.next.saturating_sub(1)) {
            Some(token) => format!("line {}: {:?} is not supported", token.line, token.text),
            None => "the header ends in the middle of a declaration".to_owned(),
        }
    }
}

/// A type in Rust syntax, and whether it is `const` in C. Rust expresses constness only for the target of a pointer
/// (`*const T`).
struct RustType {
    name: String,
    constant: bool,
}

const VOID: &str = "libc::c_void";

fn pointer(constant: bool) -> &'static str {
    if constant { "*const" } else { "*mut" }
}

fn return_type(kind: &str) -> String {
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
    fn output_matches_bindgen_for_each_declaration_kind() {
        let header = "/* no\n code */\n#ifdef __cplusplus\nextern \"C\" {\n#endif\n\
            typedef struct rocksdb_t rocksdb_t;\n\
            enum { rocksdb_a = 3, rocksdb_b, };  // after 3\n\
            const char* rocksdb_name(void);\n\
            extern ROCKSDB_LIBRARY_API void rocksdb_all(\n\
                const rocksdb_t* db, unsigned char, const char* const names[], size_t sizes[],\n\
                int (*compare)(void*, const char* a), double);\n\
            #ifdef __cplusplus\n}\n#endif\n";
        let output = translate(header).unwrap();
        let (types, functions) = output.split_once("extern \"C\" {\n").unwrap();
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
    fn unsupported_syntax_is_rejected_with_line_number() {
        for (header, expected) in [
            ("\nstruct rocksdb_t { int a; };", "line 2: \"struct\""),
            ("extern long rocksdb_x(void);", "line 1: \"long\""),
            ("extern unsigned long rocksdb_x(void);", "line 1: \"long\""),
            ("extern int rocksdb_x(int, void);", "line 1: \")\""),
            ("enum { rocksdb_a = -1 };", "line 1: \"-\""),
            ("typedef struct rocksdb_t other;", "line 1: \"other\""),
            ("extern int rocksdb_x(int", "in the middle"),
        ] {
            let error = translate(header).unwrap_err();
            assert!(error.contains(expected), "{header}: {error}");
        }
    }
}
