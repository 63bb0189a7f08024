//! Links the program under test at a fixed address. Tests start it thousands of times, and an
//! unoptimised build would apply 600,000 relocations each time.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_ENV").is_ok_and(|libc| libc == "gnu") {
        println!("cargo::rustc-link-arg-bin=test-dagmar=-no-pie");
    }
}
