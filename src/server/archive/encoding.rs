//! Compresses the payloads of objects with zstd, and encrypts them with age.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use age::{pq, x25519};
use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::replica::SourceError;

use super::object::ObjectError;

pub const PLAIN_ENCODING: &str = "identity";
pub const NEEDS_IDENTITY_MESSAGE: &str =
    "it is encrypted: name the file that has the secret key with --identity FILE";
const COMPRESSED_ENCODING: &str = "zstd";
const ENCRYPTED_ENCODING: &str = "zstd+age";
/// The fastest of the ordinary levels, since a writer may share its processors with a node.
const ZSTD_LEVEL: i32 = 1;
const SECRET_KEY_PREFIX: &str = "AGE-SECRET-KEY-";
const IDENTITY_FILE_BYTES_MAX: u64 = 1 << 20;

type Recipient = Box<dyn age::Recipient + Send + Sync>;
type Identity = Box<dyn age::Identity + Send + Sync>;

/// The public keys that objects are encrypted to, and the secret keys that decrypt them. Either may be missing.
#[derive(Default)]
pub struct ArchiveEncryptionKeys {
    pub(super) recipients: Vec<Recipient>,
    /// The name of each recipient (see `short_key_names`), sorted.
    pub(super) recipient_names: Vec<String>,
    pub(super) secret_keys: Vec<Identity>,
}

#[derive(Debug, clap::Args)]
pub struct SecretKeyFileArg {
    /// The file with the secret key of an encrypted archive, as age-keygen writes it
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
}

/// The sorted names of the public keys in a comma-separated list. A post-quantum key has two thousand characters, so
/// its name has only the first and the last ones.
pub(super) fn short_key_names(list: &str) -> Vec<String> {
    let name = |key: &str| match (key.get(..20), key.get(key.len().saturating_sub(12)..)) {
        (Some(head), Some(tail)) if key.len() > 100 => format!("{head}...{tail}"),
        _ => key.to_owned(),
    };
    let names = split_key_list(list).map(|key| name(&key.to_ascii_lowercase()));
    Vec::from_iter(BTreeSet::from_iter(names))
}

fn split_key_list(list: &str) -> impl Iterator<Item = &str> {
    list.split_terminator(',').map(|key| key.trim().trim_start_matches("# public key:").trim())
}

/// Parses a public key. No error quotes the text, since it may be a secret key.
fn parse_public_key(text: &str) -> Result<Recipient> {
    if text.to_ascii_uppercase().contains(SECRET_KEY_PREFIX) {
        bail!(
            "this is a secret key, which no writer needs: give the public one, which `age-keygen -y FILE` prints"
        );
    }
    #[expect(deprecated, reason = "age-keygen makes these unless it is told otherwise")]
    let classic = text.parse::<x25519::Recipient>().map(|key| Box::new(key) as Recipient);
    let key = classic.or_else(|_| text.parse::<pq::Recipient>().map(|key| Box::new(key) as _));
    let why = "this is not an age public key: copy the whole key that age-keygen prints, which begins with age1";
    key.map_err(|_| anyhow!(why))
}

pub(super) fn parse_secret_key(text: &str) -> Result<Identity> {
    let classic = text.parse::<x25519::Identity>().map(|key| Box::new(key) as Identity);
    classic
        .or_else(|_| text.parse::<pq::Identity>().map(|key| Box::new(key) as Identity))
        .map_err(|_| anyhow!("its key is incomplete or mistyped"))
}

impl SecretKeyFileArg {
    pub fn keys(&self) -> Result<ArchiveEncryptionKeys> {
        let Some(file) = &self.identity else { return Ok(ArchiveEncryptionKeys::default()) };
        ensure!(
            !file.to_string_lossy().contains(SECRET_KEY_PREFIX),
            "--identity takes the name of a file, not the key itself"
        );
        let secret_keys =
            read_secret_keys(file).with_context(|| format!("cannot use {}", file.display()))?;
        Ok(ArchiveEncryptionKeys { secret_keys, ..ArchiveEncryptionKeys::default() })
    }
}

fn read_secret_keys(file: &Path) -> Result<Vec<Identity>> {
    let mut bytes = Vec::new();
    std::fs::File::open(file)?.take(IDENTITY_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = crate::text::decode(&bytes).text;
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let keys = words.filter(|word| word.starts_with(SECRET_KEY_PREFIX)).map(parse_secret_key);
    let keys = keys.collect::<Result<Vec<_>>>()?;
    ensure!(
        !keys.is_empty(),
        "it has no line that begins with {SECRET_KEY_PREFIX}. If it has a passphrase: --identity <(age -d FILE)"
    );
    Ok(keys)
}

impl ArchiveEncryptionKeys {
    /// Creates the keys of a writer. `list` is a comma-separated list of public keys, and may be empty.
    pub fn for_recipients(list: &str) -> Result<ArchiveEncryptionKeys> {
        let recipients = split_key_list(list).map(parse_public_key).collect::<Result<_>>()?;
        let recipient_names = short_key_names(list);
        let keys = ArchiveEncryptionKeys { recipients, recipient_names, secret_keys: Vec::new() };
        keys.encode(&[]).map_err(|why| {
            anyhow!("age cannot encrypt to these keys together: use only post-quantum keys (age1pq1...), or only \
                others ({why})")
        })?;
        Ok(keys)
    }

    pub fn has_recipients(&self) -> bool {
        !self.recipients.is_empty()
    }

    /// Compresses `bytes`, and encrypts them if there are recipients. Returns the name of the encoding and the payload.
    pub(super) fn encode(&self, bytes: &[u8]) -> io::Result<(&'static str, Vec<u8>)> {
        let compressed = zstd::bulk::compress(bytes, ZSTD_LEVEL)?;
        if !self.has_recipients() {
            return Ok((COMPRESSED_ENCODING, compressed));
        }
        let recipients =
            self.recipients.iter().map(|recipient| &**recipient as &dyn age::Recipient);
        let encryptor = age::Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        let mut out = encryptor.wrap_output(Vec::new())?;
        out.write_all(&compressed)?;
        Ok((ENCRYPTED_ENCODING, out.finish()?))
    }

    /// Decodes a payload to `len` bytes. None if it is encrypted and there is no identity. `name` is for errors.
    pub(super) fn decode(
        &self,
        name: &str,
        encoding: &str,
        payload: Bytes,
        len: usize,
    ) -> Result<Option<Bytes>, ObjectError> {
        let compressed = match encoding {
            PLAIN_ENCODING => return Ok(Some(payload)),
            COMPRESSED_ENCODING => payload,
            ENCRYPTED_ENCODING if self.secret_keys.is_empty() => return Ok(None),
            ENCRYPTED_ENCODING => self.decrypt(name, &payload)?.into(),
            _ => return Err(unknown_encoding_error(name, encoding)),
        };
        let damaged = |error| ObjectError::Damaged(format!("it cannot be decompressed ({error})"));
        Ok(Some(zstd::bulk::decompress(&compressed, len).map_err(damaged)?.into()))
    }

    fn decrypt(&self, name: &str, payload: &[u8]) -> Result<Vec<u8>, ObjectError> {
        let damaged = || ObjectError::Damaged("it cannot be decrypted".to_owned());
        let identities = self.secret_keys.iter().map(|identity| &**identity as &dyn age::Identity);
        let mut reader = age::Decryptor::new_buffered(payload).and_then(|object|
            object.decrypt(identities)).map_err(|error| match error {
            age::DecryptError::NoMatchingKeys => SourceError::Refused(format!(
                "{name} is encrypted to another key than the one in --identity. `packmaster archive list` shows which \
                 key each range needs; the identity file may contain several keys")).into(),
            _ => damaged(),
        })?;
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).map_err(|_| damaged())?;
        Ok(bytes)
    }
}

pub(super) fn is_known_encoding(encoding: &str) -> bool {
    [PLAIN_ENCODING, COMPRESSED_ENCODING, ENCRYPTED_ENCODING].contains(&encoding)
}

pub(super) fn unknown_encoding_error(name: &str, encoding: &str) -> ObjectError {
    let encoding = printable(encoding);
    let why =
        format!("{name} has the encoding {encoding}, which needs a later version of packmaster");
    SourceError::Refused(why).into()
}
