//! Maps the subject of a client certificate to a user, by rules in the syntax of Kafka's
//! `ssl.principal.mapping.rules` (KIP-371). This module is pure.

use std::fmt;
use std::str::FromStr;

use regex::bytes::{Captures, Regex, RegexBuilder};

/// A list of rules that map a certificate's subject to a user name, such as `RULE:^CN=([^,]+),.*$/$1/L,DEFAULT`.
/// The name comes from the first rule whose pattern matches the whole subject. A trailing `L` converts the name to
/// lower case, and `U` to upper case. `DEFAULT` uses the subject unchanged.
#[derive(Clone, Debug)]
pub struct MappingRules {
    text: String,
    rules: Vec<Rule>,
}

#[derive(Clone, Debug)]
enum Rule {
    Default,
    Replace { pattern: Regex, replacement: String, case: fn(&str) -> String },
}

/// The error for text that cannot be parsed as [`MappingRules`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("rules have the form RULE:pattern/replacement/[L|U] or DEFAULT, with commas between them")]
pub struct InvalidRules;

impl MappingRules {
    /// Returns the user for a distinguished name, or `None` if no rule gives a name.
    pub fn user(&self, subject: &str) -> Option<String> {
        let user = self.rules.iter().find_map(|rule| match rule {
            Rule::Default => Some(subject.to_owned()),
            Rule::Replace { pattern, replacement, case } => {
                let user = expand(replacement, &pattern.captures(subject.as_bytes())?);
                Some(case(str::from_utf8(&user).unwrap_or_default()))
            }
        });
        user.filter(|user| !user.is_empty())
    }
}

/// Replaces `$0` to `$9` with the regex capture groups. A backslash escapes the next character.
fn expand(replacement: &str, groups: &Captures<'_>) -> Vec<u8> {
    let (mut user, mut rest) = (Vec::new(), replacement.as_bytes());
    loop {
        rest = match rest {
            [] => return user,
            [b'$', digit @ b'0'..=b'9', rest @ ..] if usize::from(digit - b'0') < groups.len() => {
                user.extend(groups.get(usize::from(digit - b'0')).iter().flat_map(|group| group.as_bytes()));
                rest
            }
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                user.push(*byte);
                rest
            }
        };
    }
}

/// Splits at the first unescaped slash.
fn split_at_slash(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    text.split_once(|c| {
        let is_end = c == '/' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end
    })
}

/// Parses the rule at the beginning of `text`. Returns the rule and the text that follows it.
fn rule(text: &str) -> Option<(Rule, &str)> {
    if let Some(rest) = text.strip_prefix("DEFAULT") {
        return Some((Rule::Default, rest));
    }
    let (pattern, rest) = split_at_slash(text.strip_prefix("RULE:")?)?;
    let (replacement, rest) = split_at_slash(rest)?;
    let (case, rest): (fn(&str) -> String, _) = match rest.split_at_checked(1) {
        Some(("L", rest)) => (str::to_lowercase, rest),
        Some(("U", rest)) => (str::to_uppercase, rest),
        _ => (str::to_owned, rest),
    };
    let pattern = RegexBuilder::new(&format!(r"\A(?:{pattern})\z")).unicode(false).build().ok()?;
    Some((Rule::Replace { pattern, replacement: replacement.to_owned(), case }, rest))
}

impl FromStr for MappingRules {
    type Err = InvalidRules;

    fn from_str(text: &str) -> Result<Self, InvalidRules> {
        let (mut rules, mut rest) = (Vec::new(), text);
        loop {
            let (rule, after) = rule(rest.trim()).ok_or(InvalidRules)?;
            rules.push(rule);
            if after.is_empty() {
                return Ok(Self { text: text.trim().to_owned(), rules });
            }
            rest = after.trim().strip_prefix(',').ok_or(InvalidRules)?;
        }
    }
}

impl Default for MappingRules {
    fn default() -> Self {
        Self { text: "DEFAULT".to_owned(), rules: vec![Rule::Default] }
    }
}

impl PartialEq for MappingRules {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl fmt::Display for MappingRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_rule_that_matches_the_whole_subject_gives_the_user() {
        let text = r"RULE:^CN=(.*?),OU=Apps$/$1_app/L, RULE:CN=(\w+)\/(\w+)/$2\/$1$7/U,RULE:O=(.*)/$1/";
        let rules: MappingRules = text.parse().unwrap();
        for (subject, user) in [
            ("CN=Jörg,OU=Apps", Some("jörg_app")),
            ("CN=a/b", Some("B/A$7")),
            ("CN=a/b,O=c", None),
            ("O=", None),
        ] {
            assert_eq!(rules.user(subject).as_deref(), user, "{subject}");
        }
        let rules: MappingRules = format!("{text},DEFAULT").parse().unwrap();
        assert_eq!(rules.user("CN=a/b,O=c").unwrap(), "CN=a/b,O=c");
        for invalid in ["", "RULE:a/b", "RULE:(/b/", "RULE:a/b/X", "DEFAULT,", "DEFAULTS"] {
            assert_eq!(invalid.parse::<MappingRules>(), Err(InvalidRules), "{invalid}");
        }
    }
}
