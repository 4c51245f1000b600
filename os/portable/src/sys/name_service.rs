//! Name lookups in a program that is linked statically with glibc.

/// Restricts lookups to `/etc/hosts`, DNS and `/etc/passwd`, which glibc has built in. For the other sources in
/// nsswitch.conf(5), a static program would load libraries of the system's own glibc, and crash if the versions differ.
///
/// Call this before any other thread exists. It does nothing in a program that is linked otherwise.
pub fn use_built_in_sources() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    for (database, sources) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        unsafe extern "C" {
            fn __nss_configure_lookup(
                database: *const libc::c_char,
                sources: *const libc::c_char,
            ) -> libc::c_int;
        }

        // SAFETY: both strings end with a zero, and are static.
        let result = unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
        assert_eq!(result, 0, "glibc knows these databases and sources");
    }
}
