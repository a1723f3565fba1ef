//! Tests of the gRPC-Web text decoder.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use trireme_proxy_core::grpc_web::TextDecoder;

#[test]
fn padded_chunks_decode_wherever_they_are_split() {
    let text = ["a", "bc", "defg"]
        .map(|part| STANDARD.encode(part))
        .concat();
    for size in 1..=text.len() {
        let mut decoder = TextDecoder::default();
        let decoded: Vec<u8> = text
            .as_bytes()
            .chunks(size)
            .flat_map(|chunk| decoder.decode(chunk).unwrap())
            .collect();
        assert_eq!(decoded, b"abcdefg");
        assert!(decoder.is_complete());
    }
}
