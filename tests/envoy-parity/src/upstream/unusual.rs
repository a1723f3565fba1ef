//! HTTP/1.1 responses that are large, unusual or malformed. After one whose name starts with `closed`, the upstream closes
//! the connection.

pub const NAMES: [&str; 16] = [
    "chunks",
    "large",
    "large-chunks",
    "padded-chunk-size",
    "chunk-extension",
    "folded-header",
    "header-70k",
    "header-90k",
    "early-hints",
    "empty-reason",
    "space-before-colon",
    "repeated-headers",
    "closed-body",
    "closed-http10",
    "closed-two-lengths",
    "closed-status-99",
];

pub fn response(name: &str) -> Option<String> {
    const OK: &str = "HTTP/1.1 200 OK\r\n";
    const CHUNKED: &str = "transfer-encoding: chunked\r\n\r\n";
    const BODY: &str = "content-length: 2\r\n\r\nok";
    let text = |length: usize| "0123456789".repeat(length / 10);
    let chunks =
        |count: usize, length: usize| format!("{length:x}\r\n{}\r\n", text(length)).repeat(count);
    Some(match name {
        "chunks" => format!("{OK}{CHUNKED}{}0\r\n\r\n", chunks(300, 10)),
        "large" => format!("{OK}content-length: 3000000\r\n\r\n{}", text(3_000_000)),
        "large-chunks" => format!("{OK}{CHUNKED}{}0\r\n\r\n", chunks(20, 100_000)),
        "padded-chunk-size" => format!("{OK}{CHUNKED}2  \r\nok\r\n0 \r\n\r\n"),
        "chunk-extension" => format!("{OK}{CHUNKED}2;a=b\r\nok\r\n0\r\n\r\n"),
        "folded-header" => format!("{OK}x-a: one\r\n two\r\n{BODY}"),
        "header-70k" => format!("{OK}x-a: {}\r\n{BODY}", text(70_000)),
        "header-90k" => format!("{OK}x-a: {}\r\n{BODY}", text(90_000)),
        "early-hints" => format!("HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n{OK}{BODY}"),
        "empty-reason" => format!("HTTP/1.1 200\r\n{BODY}"),
        "space-before-colon" => format!("{OK}x-a : b\r\n{BODY}"),
        "repeated-headers" => {
            format!("{OK}set-cookie: a=1\r\nx-a: 1\r\nset-cookie: b=2\r\nx-a:\r\n{BODY}")
        }
        "closed-body" => format!("{OK}connection: close\r\n\r\n{}", text(100_000)),
        "closed-http10" => "HTTP/1.0 200 OK\r\n\r\nok".to_owned(),
        "closed-two-lengths" => format!("{OK}content-length: 3\r\n{BODY}"),
        "closed-status-99" => format!("HTTP/1.1 099 Odd\r\n{BODY}"),
        _ => return None,
    })
}
