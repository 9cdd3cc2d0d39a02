//! Reads keys for S3 from a credentials file, in the format of Amazon's own tools. No error quotes the file.

use std::collections::BTreeMap;

const REQUIRED_KEYS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
const OPTIONAL_KEY: &str = "AWS_SESSION_TOKEN";

/// Parses the keys of a profile, indexed by the names of the corresponding environment variables.
pub fn parse_profile_keys(text: &str, profile: &str) -> Result<BTreeMap<String, String>, String> {
    let mut keys = BTreeMap::new();
    let mut section = "default";
    for line in text.lines().map(str::trim) {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = name.trim();
        } else if section == profile
            && let Some((name, value)) = line.split_once('=')
        {
            let value =
                value.split_whitespace().next().unwrap_or_default().trim_matches(['"', '\'']);
            keys.insert(name.trim().to_ascii_uppercase(), value.to_owned());
        }
    }
    let is_key = |name: &str| REQUIRED_KEYS.contains(&name) || name == OPTIONAL_KEY;
    keys.retain(|name, value| is_key(name) && !value.is_empty());
    match REQUIRED_KEYS.iter().find(|name| !keys.contains_key(**name)) {
        Some(name) => Err(format!("[{profile}] has no {}", name.to_ascii_lowercase())),
        None => Ok(keys),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_one_profile_are_read() {
        let text = "[default]\r\n\
                    # aws_access_key_id = old\r\n\
                    aws_access_key_id = a ; ours\r\n\
                    AWS_SECRET_ACCESS_KEY=\"b=/+\"\r\n\
                    [other]\r\n\
                    aws_access_key_id = secret\r\n";
        assert_eq!(
            Vec::from_iter(parse_profile_keys(text, "default").unwrap().into_values()),
            ["a", "b=/+"]
        );
        assert_eq!(
            parse_profile_keys(text, "other").unwrap_err(),
            "[other] has no aws_secret_access_key"
        );
    }
}
