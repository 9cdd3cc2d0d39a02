//! Generates the random parts of identities. The code for the identity files is in the core.

pub use packmaster_core::datadir::identity::*;
use packmaster_core::types::BootId;

pub fn new_uuid() -> Result<[u8; 16], IdentityError> {
    let mut uuid = [0; 16];
    getrandom::fill(&mut uuid).map_err(IdentityError::Random)?;
    Ok(uuid)
}

/// A random boot id. It is odd: see `BootId::for_proxy`.
pub(crate) fn new_boot_id() -> Result<BootId, IdentityError> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(IdentityError::Random)?;
    Ok(BootId(u64::from_be_bytes(bytes) | 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boots_differ() {
        assert_ne!(new_boot_id().unwrap(), new_boot_id().unwrap());
    }
}
