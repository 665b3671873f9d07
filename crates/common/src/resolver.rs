//! Prepares the C library's lookup of host names for a statically linked program.

/// Makes a static program look names up as etcd's static program does: in all lines of `/etc/hosts`,
/// and in DNS. Has no effect on a dynamically linked program.
///
/// Static glibc would load the modules that `nsswitch.conf` lists. Those belong to the machine's own
/// glibc, and can crash a program that has another version.
///
/// # Safety
/// The process must have only one thread.
pub unsafe fn use_hosts_file_and_dns() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        use std::ffi::{c_char, c_int};

        // From `<nss.h>`. Since glibc 2.34, the services `files` and `dns` need no module.
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }

        let nsswitch = std::fs::read("/etc/nsswitch.conf").unwrap_or_default();
        let services = services(&String::from_utf8_lossy(&nsswitch));
        // SAFETY: both strings end with a zero.
        let status = unsafe { __nss_configure_lookup(c"hosts".as_ptr(), services.as_ptr()) };
        assert_eq!(status, 0, "glibc knows the database `hosts`");
        // Without `multi on` in `/etc/host.conf`, glibc stops at the first line that has the name.
        // SAFETY: no other thread reads the environment.
        unsafe { std::env::set_var("RESOLV_MULTI", "on") };
    }
}

/// The hosts file and DNS, in the order that the text of `nsswitch.conf` gives them. A machine that asks DNS
/// first may have outdated lines in `/etc/hosts`.
#[cfg(any(test, all(target_env = "gnu", target_feature = "crt-static")))]
fn services(nsswitch: &str) -> &'static std::ffi::CStr {
    let first_service = nsswitch
        .lines()
        .filter_map(|line| line.split('#').next()?.split_once(':'))
        .filter(|(database, _)| database.trim() == "hosts")
        .flat_map(|(_, services)| services.split([' ', '\t', '[', ']']))
        .find(|service| matches!(*service, "files" | "dns"));
    if first_service == Some("dns") { c"dns files" } else { c"files dns" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_comes_first_unless_dns_is_listed_before_it() {
        for nsswitch in [
            "",
            "hosts: files dns",
            "hosts: resolve [!UNAVAIL=return] myhostname",
            "hosts: mdns4_minimal [NOTFOUND=return] files dns",
            "#hosts: dns files\nnetworks: dns files\nhosts: files # dns",
        ] {
            assert_eq!(services(nsswitch), c"files dns", "{nsswitch}");
        }
        for nsswitch in [
            "hosts: dns",
            "passwd: files\r\nhosts:\tdns\tfiles\r\n",
            " hosts :myhostname dns[!UNAVAIL=return] files",
        ] {
            assert_eq!(services(nsswitch), c"dns files", "{nsswitch}");
        }
    }
}
