//! Maps the subject of a client certificate to a user, by rules in the syntax of Kafka's
//! `ssl.principal.mapping.rules` (KIP-371). This module is pure.

use std::fmt;
use std::str::FromStr;

use highwater_metadata::patterns::Dialect;
use regex::bytes::{Captures, Regex, RegexBuilder};

/// A list of rules that map a certificate's subject to a user name, such as `RULE:^CN=([^,]+),.*$/$1/L,DEFAULT`.
/// The name comes from the first rule whose pattern matches the whole subject. A trailing `L` converts the name to
/// lower case, and `U` to upper case. `DEFAULT` uses the subject unchanged.
#[derive(Clone, Debug)]
pub struct MappingRules {
    text: String,
    rules: Vec<MappingRule>,
}

#[derive(Clone, Debug)]
enum MappingRule {
    Default,
    Replace(Box<ReplaceRule>),
}

#[derive(Clone, Debug)]
struct ReplaceRule {
    /// The pattern as Java reads it.
    anywhere: Regex,
    /// The same, for a whole subject.
    whole: Regex,
    /// The pattern as the crate `regex` reads it, for a whole subject. Released versions name their users by it.
    own: Regex,
    replacement: String,
    case: fn(&str) -> String,
}

/// The error for text that cannot be parsed as [`MappingRules`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("rules have the form RULE:pattern/replacement/[L|U] or DEFAULT, with commas between them")]
pub struct InvalidRules;

impl MappingRules {
    /// Returns the user for a distinguished name, or `None` if no rule gives a name.
    pub fn user(&self, subject: &str) -> Option<String> {
        self.rules
            .iter()
            .find_map(|rule| rule.apply(subject, ReplaceRule::replace_whole))
            .filter(|user| !user.is_empty())
    }

    /// Returns the names of a client: that of [`Self::user`], then the one that Kafka gives it, if that differs.
    ///
    /// Kafka's name never comes from a later rule than the other one. Otherwise a client would gain the rights of a
    /// rule that was meant for the clients that remain.
    #[doc(hidden)]
    pub fn users(&self, subject: &str, java_subject: &str) -> Vec<String> {
        let (mut own, mut kafkas) = (None, None);
        for rule in &self.rules {
            kafkas = kafkas.or_else(|| rule.apply(java_subject, ReplaceRule::replace_all));
            own = rule.apply(subject, ReplaceRule::replace_whole);
            if own.is_some() {
                break;
            }
        }
        let mut users: Vec<String> = own.into_iter().chain(kafkas).filter(|user| !user.is_empty()).collect();
        users.dedup();
        users
    }
}

impl MappingRule {
    /// Returns `None` if the rule does not match.
    fn apply(&self, subject: &str, replace: fn(&ReplaceRule, &[u8]) -> Option<Vec<u8>>) -> Option<String> {
        let Self::Replace(rule) = self else { return Some(subject.to_owned()) };
        Some((rule.case)(str::from_utf8(&replace(rule, subject.as_bytes())?).unwrap_or_default()))
    }
}

impl ReplaceRule {
    fn new(pattern: &str, replacement: &str, case: fn(&str) -> String) -> Option<Self> {
        let build = |text: &str, is_unicode| RegexBuilder::new(text).unicode(is_unicode).build().ok();
        // `(?i)` compiles only for bytes, because the tables of Unicode are left out. Java folds only ASCII, too.
        let java = |text: &str| build(text, true).or_else(|| build(text, false));
        let anchored = |text: &str| format!(r"\A(?:{text})\z");
        let translated = Dialect::Java.translate(pattern);
        let (anywhere, whole) = (java(&translated)?, java(&anchored(&translated))?);
        let own = build(&anchored(pattern), false).unwrap_or_else(|| whole.clone());
        Some(Self { anywhere, whole, own, replacement: replacement.to_owned(), case })
    }

    fn replace_whole(&self, subject: &[u8]) -> Option<Vec<u8>> {
        Some(expand(&self.replacement, &self.own.captures(subject)?))
    }

    /// Does what Kafka does: if the pattern matches the whole subject, it replaces every match and keeps the text
    /// between them. An empty match right after another one counts, so `.*` is replaced twice.
    fn replace_all(&self, subject: &[u8]) -> Option<Vec<u8>> {
        self.whole.find(subject)?;
        let (mut user, mut copied, mut from) = (Vec::new(), 0, 0);
        while from <= subject.len()
            && let Some(groups) = self.anywhere.captures_at(subject, from)
        {
            let found = groups.get(0)?;
            user.extend(&subject[copied..found.start()]);
            user.extend(expand(&self.replacement, &groups));
            (copied, from) = (found.end(), found.end() + usize::from(found.is_empty()));
        }
        user.extend(&subject[copied..]);
        Some(user)
    }
}

/// Replaces `$1` and `${name}` with what these groups have captured. A backslash escapes the next character.
fn expand(replacement: &str, groups: &Captures<'_>) -> Vec<u8> {
    let (mut user, mut rest) = (Vec::new(), replacement.as_bytes());
    loop {
        rest = match rest {
            [] => return user,
            [b'$', rest @ ..] => {
                let (text, len) = reference(rest, groups).unwrap_or((b"$", 0));
                user.extend(text);
                &rest[len..]
            }
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                user.push(*byte);
                rest
            }
        };
    }
}

/// Reads the group that `text` names after a `$`. Returns what the group has captured, and the length of its name.
fn reference<'a>(text: &[u8], groups: &Captures<'a>) -> Option<(&'a [u8], usize)> {
    let (group, len) = if let [b'{', name @ ..] = text {
        let len = name.iter().position(|byte| *byte == b'}')?;
        (groups.name(str::from_utf8(&name[..len]).ok()?), len + 2)
    } else {
        // A number has as many digits as still name a group.
        let numbers = text.iter().take_while(|byte| byte.is_ascii_digit()).scan(0, |number, digit| {
            *number = *number * 10 + usize::from(digit - b'0');
            (*number < groups.len()).then_some(*number)
        });
        let (last, number) = numbers.enumerate().last()?;
        (groups.get(number), last + 1)
    };
    Some((group.map_or(&[], |group| group.as_bytes()), len))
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
fn rule(text: &str) -> Option<(MappingRule, &str)> {
    if let Some(rest) = text.strip_prefix("DEFAULT") {
        return Some((MappingRule::Default, rest));
    }
    let (pattern, rest) = split_at_slash(text.strip_prefix("RULE:")?)?;
    let (replacement, rest) = split_at_slash(rest)?;
    let (case, rest): (fn(&str) -> String, _) = match rest.split_at_checked(1) {
        Some(("L", rest)) => (str::to_lowercase, rest),
        Some(("U", rest)) => (str::to_uppercase, rest),
        _ => (str::to_owned, rest),
    };
    Some((MappingRule::Replace(ReplaceRule::new(pattern, replacement, case)?.into()), rest))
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
        Self { text: "DEFAULT".to_owned(), rules: vec![MappingRule::Default] }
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

    /// The last name of each row is what `SslPrincipalMapper` of Kafka 4.4 returns.
    #[test]
    fn a_rule_also_gives_the_name_that_it_gives_in_kafka() {
        for (rule, subject, users) in [
            (".*/guest/", "CN=a", &["guest", "guestguest"][..]),
            ("^(.*)$/$1@x/", "CN=a", &["CN=a@x"]),
            ("CN=(.*?),.*?/$1/", "CN=a,O=b", &["a", "aO=b"]),
            ("^CN=(.{1,2}).*$/$1/", "CN=Jörg", &["Jö"]),
            ("^CN=([^,]{2}).*$/$1/", "CN=Jörg", &["Jö"]),
            ("^CN=([a-zäö]+)$/$1/U", "CN=jörg", &["JÖRG"]),
            ("^CN=(.*)$/$1/U", "CN=straße", &["STRASSE"]),
            ("^CN=(.*)$/$1/L", "CN=İΟΔΟΣ", &["i\u{307}οδος"]),
            ("^(.)(.)(.)(.)(.)(.)(.)(.)(.)(.)$/$10$11$2/", "CN=abcdefg", &["gC1N"]),
            (r"^CN=(?<n>\w+)$/${n}/", "CN=ab", &["ab"]),
            (r"^CN=(a)?(.*)$/$1$2$3\$/", "CN=b", &["b$3$"]),
            (r"^CN=\Qa.b\E$/x/", "CN=a.b", &["x"]),
            (r"^CN=([\w-.]+)$/$1/", "CN=a-b.c", &["a-b.c"]),
            (r"^CN=(\p{Alnum}+)$/$1/", "CN=a1", &["a1"]),
            (r"^CN=([^\W_]+)\b$/$1/", "CN=ab", &["ab"]),
            (r"^CN=(\w+)$/$1/", "CN=ö", &[]),
            (r"^CN=\\\<(.*)$/$1/", r"CN=\<a", &["a"]),
            ("(?i)^cn=([^,]+),o=x$/$1/", "CN=Jörg,O=X", &["Jörg"]),
            ("^CN=([a-z&&[^b]]+)$/$1/", "CN=ac", &["ac"]),
            ("^CN=([a~~b]+)$/$1/", "CN=~", &["~"]),
        ] {
            let rules: MappingRules = format!("RULE:{rule}").parse().expect(rule);
            assert_eq!(rules.users(subject, subject), users, "{rule}");
        }
    }

    #[test]
    fn javas_spelling_adds_no_name_from_a_later_rule() {
        let (subject, java) = ("CN=admin,SERIALNUMBER=4711", "CN=admin,2.5.4.5=#130434373131");
        for (rules, users) in [
            ("DEFAULT", &[subject, java][..]),
            ("RULE:^CN=([^,]+),.*$/$1/", &["admin"]),
            ("RULE:^.*SERIALNUMBER=(.*)$/$1/,RULE:^CN=([^,]+),.*$/$1/", &["4711"]),
            ("RULE:^CN=(.*),2.5.4.5=.*$/$1/,DEFAULT", &[subject, "admin"]),
            ("RULE:^CN=(.*),2.5.4.5=.*$/$1/", &["admin"]),
        ] {
            assert_eq!(rules.parse::<MappingRules>().unwrap().users(subject, java), users, "{rules}");
        }
    }
}
