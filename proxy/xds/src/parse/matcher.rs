//! Parses string, header, query parameter and metadata matchers.

use trireme_proxy_core::config::{
    HeaderMatch, HeaderMatcher, MetadataMatcher, QueryMatch, QueryMatcher, Regex, RegexRewrite,
    StringMatch, StringMatcher, ValueMatch,
};

use super::error::{ErrorContext, ParseResult, each, invalid_field, reason};
use crate::pb::envoy::config::route::v3 as route;
use crate::pb::envoy::r#type::matcher::v3 as proto;

pub(super) fn regex(matcher: &proto::RegexMatcher) -> ParseResult<Regex> {
    if matcher.regex.is_empty() {
        return Err(invalid_field("regex", "must not be empty"));
    }
    Regex::new(&matcher.regex).at("regex")
}

pub(super) fn regex_rewrite(rewrite: &proto::RegexMatchAndSubstitute) -> ParseResult<RegexRewrite> {
    let Some(pattern) = &rewrite.pattern else {
        return Err(invalid_field("pattern", "is required"));
    };
    let pattern = regex(pattern).at("pattern")?;
    check_substitution(&pattern, &rewrite.substitution).at("substitution")?;
    Ok(RegexRewrite {
        pattern,
        substitution: rewrite.substitution.as_str().into(),
    })
}

/// Validates the replacement string of a regex rewrite by RE2's rules. Each backslash must be followed either by
/// another backslash or by a single digit that refers to an existing capture group of `pattern`.
fn check_substitution(pattern: &Regex, substitution: &str) -> ParseResult<()> {
    let groups = groups(pattern.source());
    let mut chars = substitution.chars();
    while let Some(ch) = chars.next() {
        if ch != '\\' {
            continue;
        }
        match chars.next() {
            Some('\\') => {}
            Some(digit @ '0'..='9') => {
                let group = digit as usize - '0' as usize;
                if group > groups {
                    return Err(reason(format!(
                        "\\{group} refers to a capture group that does not exist (the pattern has {groups})"
                    )));
                }
            }
            _ => return Err(reason("'\\' must be followed by a digit or '\\'")),
        }
    }
    Ok(())
}

/// Counts the capture groups in a valid regular expression.
fn groups(source: &str) -> usize {
    let bytes = source.as_bytes();
    let mut count = 0;
    let mut index = 0;
    let mut in_class = false;
    while index < bytes.len() {
        match bytes[index] {
            b'\\' => index += 1,
            b'[' => in_class = true,
            b']' => in_class = false,
            b'(' if !in_class => {
                let rest = &bytes[index + 1..];
                let is_named = rest.starts_with(b"?P<") || rest.starts_with(b"?<");
                if !rest.starts_with(b"?") || is_named {
                    count += 1;
                }
            }
            _ => {}
        }
        index += 1;
    }
    count
}

pub(super) fn string(matcher: &proto::StringMatcher) -> ParseResult<StringMatcher> {
    use proto::string_matcher::MatchPattern;
    let pattern = match &matcher.match_pattern {
        Some(MatchPattern::Exact(text)) => StringMatch::Exact(text.as_str().into()),
        Some(MatchPattern::Prefix(text)) => StringMatch::Prefix(text.as_str().into()),
        Some(MatchPattern::Suffix(text)) => StringMatch::Suffix(text.as_str().into()),
        Some(MatchPattern::Contains(text)) => StringMatch::Contains(text.as_str().into()),
        Some(MatchPattern::SafeRegex(expression)) => {
            StringMatch::Regex(regex(expression).at("safe_regex")?)
        }
        Some(MatchPattern::Custom(_)) => {
            return Err(invalid_field("custom", "is not supported by this proxy"));
        }
        None => return Err(reason("must specify a match pattern")),
    };
    Ok(StringMatcher {
        pattern,
        ignore_case: matcher.ignore_case,
    })
}

pub(super) fn header(matcher: &route::HeaderMatcher) -> ParseResult<HeaderMatcher> {
    use route::header_matcher::HeaderMatchSpecifier;
    if matcher.name.is_empty() {
        return Err(invalid_field("name", "must not be empty"));
    }
    let plain = |pattern| {
        HeaderMatch::String(StringMatcher {
            pattern,
            ignore_case: false,
        })
    };

    // Accept the deprecated header match fields, such as `exact_match`, because configurations still use them as well
    // as the newer `string_match`.
    #[allow(deprecated)]
    let specifier = match &matcher.header_match_specifier {
        None => HeaderMatch::Present(true),
        Some(HeaderMatchSpecifier::PresentMatch(present)) => HeaderMatch::Present(*present),
        Some(HeaderMatchSpecifier::StringMatch(matcher)) => {
            HeaderMatch::String(string(matcher).at("string_match")?)
        }
        Some(HeaderMatchSpecifier::ExactMatch(text)) => {
            plain(StringMatch::Exact(text.as_str().into()))
        }
        Some(HeaderMatchSpecifier::PrefixMatch(text)) => {
            plain(StringMatch::Prefix(text.as_str().into()))
        }
        Some(HeaderMatchSpecifier::SuffixMatch(text)) => {
            plain(StringMatch::Suffix(text.as_str().into()))
        }
        Some(HeaderMatchSpecifier::ContainsMatch(text)) => {
            plain(StringMatch::Contains(text.as_str().into()))
        }
        Some(HeaderMatchSpecifier::SafeRegexMatch(expression)) => plain(StringMatch::Regex(
            regex(expression).at("safe_regex_match")?,
        )),
        Some(HeaderMatchSpecifier::RangeMatch(range)) => HeaderMatch::Range {
            start: range.start,
            end: range.end,
        },
    };

    let mut out = HeaderMatcher::new(&matcher.name, specifier);
    if out.key.is_none() && !out.name.starts_with(':') && &*out.name != "host" {
        return Err(invalid_field(
            "name",
            format!("{:?} is not a valid header name", matcher.name),
        ));
    }

    out.invert = matcher.invert_match;
    out.treat_missing_as_empty = matcher.treat_missing_header_as_empty;
    Ok(out)
}

pub(super) fn query(matcher: &route::QueryParameterMatcher) -> ParseResult<QueryMatcher> {
    use route::query_parameter_matcher::QueryParameterMatchSpecifier;
    if matcher.name.is_empty() {
        return Err(invalid_field("name", "must not be empty"));
    }
    let specifier = match &matcher.query_parameter_match_specifier {
        None => QueryMatch::Present(true),
        Some(QueryParameterMatchSpecifier::PresentMatch(present)) => QueryMatch::Present(*present),
        Some(QueryParameterMatchSpecifier::StringMatch(matcher)) => {
            QueryMatch::String(string(matcher).at("string_match")?)
        }
    };
    Ok(QueryMatcher {
        name: matcher.name.as_str().into(),
        matcher: specifier,
    })
}

pub(super) fn metadata(matcher: &proto::MetadataMatcher) -> ParseResult<MetadataMatcher> {
    use proto::metadata_matcher::path_segment::Segment;
    if matcher.path.is_empty() {
        return Err(invalid_field("path", "must not be empty"));
    }
    Ok(MetadataMatcher {
        filter: matcher.filter.as_str().into(),
        path: each("path", &matcher.path, |step| match &step.segment {
            Some(Segment::Key(key)) => Ok(key.as_str().into()),
            None => Err(invalid_field("key", "is required")),
        })?,
        value: match &matcher.value {
            Some(expected) => value(expected).at("value")?,
            None => return Err(invalid_field("value", "is required")),
        },
        invert: matcher.invert,
    })
}

fn value(matcher: &proto::ValueMatcher) -> ParseResult<ValueMatch> {
    use proto::value_matcher::MatchPattern;
    use proto::{double_matcher, list_matcher};
    let missing = || reason("must specify a match pattern");
    Ok(match matcher.match_pattern.as_ref().ok_or_else(missing)? {
        MatchPattern::NullMatch(_) => ValueMatch::Null,
        MatchPattern::BoolMatch(expected) => ValueMatch::Bool(*expected),
        MatchPattern::PresentMatch(present) => ValueMatch::Present(*present),
        MatchPattern::StringMatch(expected) => {
            ValueMatch::String(string(expected).at("string_match")?)
        }
        MatchPattern::DoubleMatch(number) => {
            match number.match_pattern.as_ref().ok_or_else(missing)? {
                double_matcher::MatchPattern::Exact(expected) => ValueMatch::Number(*expected),
                double_matcher::MatchPattern::Range(range) => {
                    ValueMatch::Range(range.start, range.end)
                }
            }
        }
        MatchPattern::ListMatch(list) => {
            let list_matcher::MatchPattern::OneOf(element) =
                list.match_pattern.as_ref().ok_or_else(missing)?;
            ValueMatch::Element(Box::new(value(element).at("list_match.one_of")?))
        }
        MatchPattern::OrMatch(alternatives) => ValueMatch::OneOf(each(
            "or_match.value_matchers",
            &alternatives.value_matchers,
            value,
        )?),
    })
}
