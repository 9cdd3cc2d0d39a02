//! An invitation as text: a prefix, and the message `Token` with a checksum, in base32.

use std::io::Read;
use std::path::Path;

use data_encoding::BASE32_DNSSEC;
use packmaster_core::storage::crc;
use packmaster_proto::entry::{Role, Token};
use prost::Message;

use super::{EnrolmentError, Result, refuse};
use crate::config::host_and_port;
use crate::security;
use crate::security::issuing::check_name;

/// `packmaster join` takes a token from this variable as well.
pub const VARIABLE: &str = "PACKMASTER_TOKEN";
const TOKEN_PREFIX: &str = "pm1_";
pub(super) const SECRET_BYTES: usize = 16;
/// The most text that is read: far more than a token with the words around it.
const TEXT_BYTES_MAX: u64 = 16 << 10;

/// The first 8 bytes of a hexadecimal id, which keep the token short.
pub(super) fn short_id(id: &str) -> Vec<u8> {
    let digits = id.as_bytes().get(..16).unwrap_or_default();
    data_encoding::HEXLOWER.decode(digits).unwrap_or_default()
}

pub fn encode(token: &Token) -> String {
    let bytes = crc::with_checksum(token.encode_to_vec());
    format!("{TOKEN_PREFIX}{}", BASE32_DNSSEC.encode(&bytes))
}

/// Parses a token as people paste it: after the command, in quotes, or broken into lines. No error quotes the token.
pub fn decode(text: &str) -> Result<Token> {
    let Some((_, rest)) = text.split_once(TOKEN_PREFIX) else {
        return refuse(format!(
            "this is no token: one begins with {TOKEN_PREFIX}, and `packmaster invite` prints it"
        ));
    };
    let mut letters = String::new();
    let words = rest.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    for word in words.take(64) {
        letters += word;
        let Ok(bytes) = BASE32_DNSSEC.decode(letters.as_bytes()) else { continue };
        if let Some(message) = crc::strip_checksum(&bytes)
            && let Some(token) = Token::decode(message).ok().filter(has_valid_fields)
        {
            return Ok(token);
        }
    }
    refuse("this token is incomplete or mistyped: copy all of it again")
}

/// Whether the token's fields are valid. Its names must be safe, since they go into file names and messages.
fn has_valid_fields(token: &Token) -> bool {
    let is_name = |name: &&String| check_name("", name).is_ok() && !name.starts_with(['.', '-']);
    [&token.cluster, &token.issuer, &token.name].iter().all(is_name)
        && Role::try_from(token.role).is_ok()
        && token.secret.len() == SECRET_BYTES
        && !token.addresses.is_empty()
        && token.addresses.iter().all(|address| host_and_port(address).is_some())
}

/// Reads a token. `given` is the token itself, the name of a file that has it, or - for standard input.
pub fn read(given: &str) -> Result<Token> {
    let path = Path::new(given);
    if given == "-" {
        return read_and_decode(std::io::stdin(), Path::new("standard input"));
    }
    if given.contains(TOKEN_PREFIX) && !path.exists() {
        return decode(given);
    }
    match std::fs::File::open(path) {
        Ok(file) => read_and_decode(file, path),
        // The error does not quote `given`, which may be most of a token.
        Err(error) => refuse(format!(
            "this is neither a token, which begins with {TOKEN_PREFIX}, nor a readable file ({error}): \
             `packmaster invite` prints a token"
        )),
    }
}

fn read_and_decode(source: impl Read, name: &Path) -> Result<Token> {
    let mut bytes = Vec::new();
    let read = source.take(TEXT_BYTES_MAX).read_to_end(&mut bytes);
    read.map_err(|source| EnrolmentError::File { path: name.to_owned(), source })?;
    decode(&crate::text::decode(&bytes).text)
}

/// The name of a role, as options and lists spell it.
pub fn role_name(role: Role) -> String {
    role.as_str_name().to_lowercase()
}

pub fn certified_role(role: Role) -> security::Role {
    match role {
        Role::Voter | Role::Learner | Role::Witness => security::Role::Node,
        Role::Proxy => security::Role::Proxy,
        Role::Viewer => security::Role::Viewer,
        Role::Operator => security::Role::Operator,
        Role::Admin => security::Role::Admin,
    }
}
