//! The two sets of JWT parsing rules: the rules that the API server uses, and the Envoy-compatible rules that the proxy
//! uses.

use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};

/// Base64url decoding that accepts padding. Some issuers add padding although RFC 7515 forbids it.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The rules for parsing tokens and keys, and for selecting a token's key.
///
/// | | `Standard` | `Envoy` |
/// |---|---|---|
/// | Base64 padding or trailing bits | rejected | accepted |
/// | Empty signature, unaccepted algorithm | fail verification | fail parsing |
/// | `kid` header that is not a string | ignored | rejected |
/// | Types of the registered claims | not checked | checked |
/// | Key without `kid` | matches tokens without `kid` | matches all tokens |
/// | Key whose `use` is not `sig` | skipped | used |
/// | Key types | RSA, EC | RSA, EC, OKP, oct |
/// | EC key | needs `crv` and full-length coordinates | `crv` is optional; coordinates are padded |
/// | Empty string in a key | a value | the same as a missing member |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// The JWT rules that the API server applies to service account tokens and OIDC tokens.
    Standard,
    /// The JWT rules that the mesh proxy applies. They match those of Envoy's `jwt_authn` filter.
    Envoy,
}

impl Dialect {
    pub(crate) fn decode(self, encoded: &str) -> Option<Vec<u8>> {
        match self {
            Dialect::Standard => URL_SAFE_NO_PAD.decode(encoded).ok(),
            Dialect::Envoy => LENIENT_BASE64.decode(encoded).ok(),
        }
    }
}
