//! Glob patterns for `KEYS` and `SCAN`: `*`, `?`, `[abc]`, `[^a-c]`, and `\` to escape a character.

/// Whether `name` matches `pattern`. Takes at most O(pattern length × name length) time.
pub(crate) fn is_match(pattern: &[u8], name: &[u8]) -> bool {
    let mut at = 0;
    let mut of = 0;
    // For backtracking: the position after the last `*`, and where its match ends in the name.
    let mut star: Option<(usize, usize)> = None;
    while of < name.len() {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            star = Some((at, of));
        } else if let Some(next) = one(&pattern[at..], name[of]) {
            at += next;
            of += 1;
        } else if let Some((after, taken)) = star {
            star = Some((after, taken + 1));
            at = after;
            of = taken + 1;
        } else {
            return false;
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

/// If `byte` matches the pattern's first item, returns that item's length.
fn one(pattern: &[u8], byte: u8) -> Option<usize> {
    match *pattern.first()? {
        b'?' => Some(1),
        b'[' => class(pattern, byte),
        b'\\' if pattern.len() > 1 => (pattern[1] == byte).then_some(2),
        plain => (plain == byte).then_some(1),
    }
}

fn class(pattern: &[u8], byte: u8) -> Option<usize> {
    let is_not = pattern.get(1) == Some(&b'^');
    let mut at = if is_not { 2 } else { 1 };
    let mut is_in = false;
    while let Some(&first) = pattern.get(at)
        && first != b']'
    {
        let first = match pattern.get(at + 1) {
            Some(escaped) if first == b'\\' => {
                at += 1;
                *escaped
            }
            _ => first,
        };
        let last = match pattern.get(at + 2) {
            Some(&last) if pattern[at + 1] == b'-' => {
                at += 2;
                last
            }
            _ => first,
        };
        is_in |= (first.min(last)..=first.max(last)).contains(&byte);
        at += 1;
    }
    // An unterminated class extends to the end of the pattern.
    (is_in != is_not).then(|| (at + 1).min(pattern.len()))
}

#[cfg(test)]
mod tests {
    use super::is_match;

    #[test]
    fn patterns_fit_as_in_redis() {
        let right = [
            ("*", ""),
            ("h?llo", "hallo"),
            ("h*llo", "heeeello"),
            ("h[ae]llo", "hello"),
            ("h[^e]llo", "hallo"),
            ("h[a-b]llo", "hbllo"),
            (r"h\*llo", "h*llo"),
            ("*a*b*", "xxaxxbxx"),
        ];
        for (pattern, name) in right {
            assert!(is_match(pattern.as_bytes(), name.as_bytes()), "{pattern} {name}");
        }
        for (pattern, name) in
            [("h?llo", "hllo"), ("h[^e]llo", "hello"), ("a*b", "ac"), ("", "a"), (r"h\*llo", "hello")]
        {
            assert!(!is_match(pattern.as_bytes(), name.as_bytes()), "{pattern} {name}");
        }
    }

    #[test]
    fn many_stars_cost_little() {
        let pattern = "a*".repeat(2000) + "b";
        assert!(!is_match(pattern.as_bytes(), "a".repeat(20_000).as_bytes()));
    }
}
