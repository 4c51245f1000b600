//! The features of a processor under KVM: those that a host offers, or those that a guest has.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use crate::layout::layouts;

/// A set of QEMU's names for features, such as `avx2`. Names with `=` are further conditions for continuing a guest,
/// such as `vendor=GenuineIntel`. Empty if the features are not known.
///
/// Every snapshot has about 200 of them, so the usual names take one bit each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuFeatures {
    /// A bit for each of [`LISTED`], without zeros at the end.
    listed: Vec<u8>,
    others: BTreeSet<String>,
}

impl CpuFeatures {
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.others.is_empty()
    }

    pub fn contains(&self, name: &str) -> bool {
        match POSITIONS.get(name) {
            Some(position) => self.has_bit(*position),
            None => self.others.contains(name),
        }
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        static NONE: CpuFeatures = CpuFeatures {
            listed: Vec::new(),
            others: BTreeSet::new(),
        };
        self.without(&NONE)
    }

    /// Returns the names that `other` lacks.
    pub fn without<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let positions = (0..NAMES.len())
            .filter(|position| self.has_bit(*position) && !other.has_bit(*position));
        let others = self.others.difference(&other.others).map(String::as_str);
        positions.map(|position| NAMES[position]).chain(others)
    }

    /// Names the first few features that `offered` lacks. Empty if it has all.
    pub fn describe_missing(&self, offered: &Self) -> String {
        const SHOWN: usize = 8;
        let mut missing: Vec<&str> = self.without(offered).collect();
        // Another vendor explains all the rest.
        missing.sort_by_key(|name| !name.starts_with("vendor="));

        if missing.len() <= SHOWN {
            return missing.join(", ");
        }
        format!(
            "{} and {} more",
            missing[..SHOWN].join(", "),
            missing.len() - SHOWN
        )
    }

    fn has_bit(&self, position: usize) -> bool {
        self.listed
            .get(position / 8)
            .is_some_and(|byte| (byte >> (position % 8)) & 1 == 1)
    }
}

impl<'a> FromIterator<&'a str> for CpuFeatures {
    fn from_iter<I: IntoIterator<Item = &'a str>>(names: I) -> Self {
        let mut features = Self::default();
        for name in names {
            let Some(position) = POSITIONS.get(name) else {
                features.others.insert(name.to_owned());
                continue;
            };
            let length = features.listed.len().max(position / 8 + 1);
            features.listed.resize(length, 0);
            features.listed[position / 8] |= 1 << (position % 8);
        }
        features
    }
}

layouts! {
    struct CpuFeatures { listed, others }
}

static NAMES: LazyLock<Vec<&str>> = LazyLock::new(|| LISTED.split(' ').collect());
static POSITIONS: LazyLock<BTreeMap<&str, usize>> =
    LazyLock::new(|| NAMES.iter().copied().zip(0..).collect());

/// The names that QEMU 10.0 knows, and the usual conditions. Their positions are stored, so this list never changes.
const LISTED: &str = "\
    3dnow 3dnowext 3dnowprefetch abm ace2 ace2-en acpi adx aes amd-no-ssb amd-psfd amd-ssbd amd-stibp amx-bf16 \
    amx-complex amx-fp16 amx-int8 amx-tile apic arat arch-capabilities arch-lbr auto-ibrs avic avx avx-ifma \
    avx-ne-convert avx-vnni avx-vnni-int16 avx-vnni-int8 avx10 avx10-128 avx10-256 avx10-512 avx2 avx512-4fmaps \
    avx512-4vnniw avx512-bf16 avx512-fp16 avx512-vp2intersect avx512-vpopcntdq avx512bitalg avx512bw avx512cd \
    avx512dq avx512er avx512f avx512ifma avx512pf avx512vbmi avx512vbmi2 avx512vl avx512vnni bhi-ctrl bhi-no bmi1 \
    bmi2 bus-lock-detect cid cldemote clflush clflushopt clwb clzero cmov cmp-legacy cmpccxadd core-capability \
    cr8legacy cx16 cx8 dca ddpd-u de decodeassists ds ds-cpl dtes64 eraps erms est extapic f16c fb-clear fbsdp-no \
    fdp-excptn-only flush-l1d flushbyasid fma fma4 fpu fred fsgsbase fsrc fsrm fsrs full-width-write fxsr fxsr-opt \
    fzrm gds-no gfni hle ht hypervisor ia64 ibpb ibpb-brtype ibrs ibrs-all ibs intel-psfd intel-pt intel-pt-lip \
    invpcid invtsc ipred-ctrl kvm-asyncpf kvm-asyncpf-int kvm-asyncpf-vmexit kvm-hint-dedicated kvm-mmu \
    kvm-msi-ext-dest-id kvm-nopiodelay kvm-poll-control kvm-pv-eoi kvm-pv-ipi kvm-pv-sched-yield kvm-pv-tlb-flush \
    kvm-pv-unhalt kvm-steal-time kvmclock kvmclock-stable-bit la57 lahf-lm lam lbrv lfence-always-serializing lkgs \
    lm lwp mca mcdt-no mce md-clear mds-no misalignsse mmx mmxext monitor movbe movdir64b movdiri mpx msr mtrr \
    no-nested-data-bp nodeid-msr npt nrip-save null-sel-clr-base nx osvw overflow-recov pae pat pause-filter pbe \
    pbrsb-no pcid pclmulqdq pcommit pdcm pdpe1gb perfctr-core perfctr-nb perfmon-v2 pfthreshold pge phe phe-en pks \
    pku pmm pmm-en pn pni popcnt prefetchiti pschange-mc-no psdp-no pse pse36 rdctl-no rdpid rdrand rdseed rdtscp \
    rfds-clear rfds-no rrsba-ctrl rsba rtm sbdr-ssdp-no sbpb sep serialize sgx sgx-aex-notify sgx-debug \
    sgx-edeccssa sgx-exinfo sgx-kss sgx-mode64 sgx-provisionkey sgx-tokenkey sgx1 sgx2 sgxlc sha-ni sha512 skinit \
    skip-l1dfl-vmentry sm3 sm4 smap smep smx spec-ctrl split-lock-detect srso-no srso-user-kernel-no ss ssb-no \
    ssbd sse sse2 sse4.1 sse4.2 sse4a ssse3 stibp stibp-always-on succor svm svm-lock svme-addr-chk syscall taa-no \
    tbm tce tm tm2 topoext tsc tsc-adjust tsc-deadline tsc-scale tsx-ctrl tsx-ldtrk umip v-vmsave-vmload vaes vgif \
    virt-ssbd vmcb-clean vme vmx vmx-activity-hlt vmx-activity-shutdown vmx-activity-wait-sipi vmx-any-errcode \
    vmx-apicv-register vmx-apicv-vid vmx-apicv-x2apic vmx-apicv-xapic vmx-cr3-load-noexit vmx-cr3-store-noexit \
    vmx-cr8-load-exit vmx-cr8-store-exit vmx-desc-exit vmx-enable-user-wait-pause vmx-encls-exit \
    vmx-entry-ia32e-mode vmx-entry-load-bndcfgs vmx-entry-load-efer vmx-entry-load-fred vmx-entry-load-pat \
    vmx-entry-load-perf-global-ctrl vmx-entry-load-pkrs vmx-entry-load-rtit-ctl vmx-entry-noload-debugctl vmx-ept \
    vmx-ept-1gb vmx-ept-2mb vmx-ept-advanced-exitinfo vmx-ept-execonly vmx-eptad vmx-eptp-switching \
    vmx-exit-ack-intr vmx-exit-clear-bndcfgs vmx-exit-clear-rtit-ctl vmx-exit-load-efer vmx-exit-load-pat \
    vmx-exit-load-perf-global-ctrl vmx-exit-load-pkrs vmx-exit-nosave-debugctl vmx-exit-save-efer \
    vmx-exit-save-pat vmx-exit-save-preemption-timer vmx-exit-secondary-ctls vmx-flexpriority vmx-hlt-exit \
    vmx-ins-outs vmx-intr-exit vmx-invept vmx-invept-all-context vmx-invept-single-context \
    vmx-invept-single-context-noglobals vmx-invlpg-exit vmx-invpcid-exit vmx-invvpid vmx-invvpid-all-context \
    vmx-invvpid-single-addr vmx-io-bitmap vmx-io-exit vmx-monitor-exit vmx-movdr-exit vmx-msr-bitmap vmx-mtf \
    vmx-mwait-exit vmx-nested-exception vmx-nmi-exit vmx-page-walk-4 vmx-page-walk-5 vmx-pause-exit vmx-ple \
    vmx-pml vmx-posted-intr vmx-preemption-timer vmx-rdpmc-exit vmx-rdrand-exit vmx-rdseed-exit vmx-rdtsc-exit \
    vmx-rdtscp-exit vmx-secondary-ctls vmx-shadow-vmcs vmx-store-lma vmx-true-ctls vmx-tsc-offset vmx-tsc-scaling \
    vmx-unrestricted-guest vmx-vintr-pending vmx-vmfunc vmx-vmwrite-vmexit-fields vmx-vnmi vmx-vnmi-pending \
    vmx-vpid vmx-wbinvd-exit vmx-xsaves vmx-zero-len-inject vnmi vpclmulqdq waitpkg wbnoinvd wdt wrmsrns x2apic \
    xcrypt xcrypt-en xfd xgetbv1 xop xsave xsavec xsaveerptr xsaveopt xsaves xstore xstore-en xtpr zero-fcs-fds \
    lmce vendor=GenuineIntel vendor=AuthenticAMD address-bits=36 address-bits=37 address-bits=38 address-bits=39 \
    address-bits=40 address-bits=41 address-bits=42 address-bits=43 address-bits=44 address-bits=45 \
    address-bits=46 address-bits=47 address-bits=48 address-bits=49 address-bits=50 address-bits=51 \
    address-bits=52 address-bits=53 address-bits=54 address-bits=55 address-bits=56 address-bits=57";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_names_and_others_behave_alike() {
        let guest = CpuFeatures::from_iter(["rdseed", "future", "3dnow", "address-bits=57"]);
        let host = CpuFeatures::from_iter(["3dnow", "avx2", "address-bits=57", "other"]);

        assert_eq!(Vec::from_iter(guest.without(&host)), ["rdseed", "future"]);
        assert_eq!(Vec::from_iter(host.without(&guest)), ["avx2", "other"]);
        assert_eq!(CpuFeatures::from_iter(guest.names()), guest);
        assert!(guest.contains("future") && guest.contains("rdseed") && !guest.contains("avx2"));
        assert_eq!(POSITIONS.len(), NAMES.len(), "a name is listed twice");
    }
}
