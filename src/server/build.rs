//! Passes the name of cargo's profile to the crate, as `PACKMASTER_PROFILE`.

use std::env;
use std::path::Path;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // Cargo's own variable PROFILE says "release" for `dist` too. But OUT_DIR is below target/NAME/build.
    let out = env::var("OUT_DIR").expect("cargo sets OUT_DIR");
    let build = Path::new(&out).ancestors().find(|dir| dir.ends_with("build"));
    let name = build.and_then(|dir| dir.parent()?.file_name()?.to_str());
    let profile = name.map_or_else(|| env::var("PROFILE").unwrap_or_default(), str::to_owned);
    println!("cargo:rustc-env=PACKMASTER_PROFILE={profile}");
}
