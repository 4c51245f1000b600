//! Names of vendors and models, from the host's copy of the PCI ID database.

use std::{collections::BTreeMap, fs};

use domain::HostDevice;

/// Where distributions install the database.
const FILES: [&str; 2] = ["/usr/share/misc/pci.ids", "/usr/share/hwdata/pci.ids"];

/// The names that were looked up so far, by `VENDOR:DEVICE`.
#[derive(Debug, Default)]
pub struct Names(BTreeMap<String, String>);

impl Names {
    /// Sets the descriptions of devices. They stay empty without the database.
    pub fn describe(&mut self, devices: &mut [HostDevice]) {
        let database = std::cell::LazyCell::new(|| {
            let found = FILES.iter().find_map(|file| fs::read(file).ok());
            String::from_utf8_lossy(&found.unwrap_or_default()).into_owned()
        });
        for device in devices {
            let known = self.0.entry(device.ids.clone());
            device.description.clone_from(
                known.or_insert_with_key(|ids| look_up(&database, ids).unwrap_or_default()),
            );
        }
    }
}

/// The database has a line for each vendor. Its models follow, indented by a tab.
fn look_up(database: &str, ids: &str) -> Option<String> {
    let (vendor, model) = ids.split_once(':')?;
    let mut lines = database.split_once(&format!("\n{vendor}  "))?.1.lines();
    let vendor = lines.next()?;
    let mut models = lines
        .filter(|line| !line.starts_with('#'))
        .map_while(|line| line.strip_prefix('\t'));
    Some(match models.find_map(|line| line.strip_prefix(model)) {
        Some(model) => format!("{vendor} {}", model.trim()),
        None => vendor.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::look_up;

    #[test]
    fn a_model_is_found_only_below_its_vendor() {
        let database = "# list\n00aa  Acme\n\t0001  One\n\t\t0002 0003  Board\n# note\n\t0002  Two\n00bb  Other\n\t0003  Three\n";
        assert_eq!(look_up(database, "00aa:0002").unwrap(), "Acme Two");
        assert_eq!(look_up(database, "00aa:0003").unwrap(), "Acme");
        assert_eq!(look_up(database, "00cc:0001"), None);
    }
}
