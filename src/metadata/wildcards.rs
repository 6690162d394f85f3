//! Chooses a mirror's topics and groups by patterns, in which only `*` is special.

pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = name.strip_prefix(first).and_then(|name| name.strip_suffix(last));
    between
        .and_then(|name| middle.split('*').try_fold(name, |name, part| Some(name.split_once(part)?.1)))
        .is_some()
}

/// Names that begin with `__` are a cluster's own.
pub fn is_chosen(patterns: &[String], name: &str) -> bool {
    !name.starts_with("__") && patterns.iter().any(|pattern| matches(pattern, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_star_is_special_and_internal_names_are_never_chosen() {
        for (pattern, name) in [("*", "a"), ("a.*", "a."), ("*b*c", "bbcc"), ("a**", "a"), ("_*", "_schemas")]
        {
            assert!(is_chosen(&[pattern.into()], name), "{pattern} {name}");
        }
        for (pattern, name) in [("a.*", "ab"), ("a", "ab"), ("a*a", "a"), ("*b*c*", "cb"), ("*", "__x")] {
            assert!(!is_chosen(&[pattern.into()], name), "{pattern} {name}");
        }
    }
}
