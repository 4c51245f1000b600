//! The files that a guest sees equal those that umoci unpacks from the same layers.

use std::collections::BTreeSet;

use harness::{
    cluster::Cluster,
    containers::{image, script},
    guests::shell,
};

/// Makes the images `base` and `top` in the folder `layout`. umoci writes the whiteouts of the second layer.
const IMAGES: &str = r#"
PATH=$PATH:/usr/sbin
umoci init --layout layout && umoci new --image layout:base && umoci unpack --image layout:base work
pack() { (cd ../.. && umoci repack --refresh-bundle --image layout:$1 work); }
cd work/rootfs

mkdir -p bin t/old/deep t/gone/deep t/opaque/deep t/folder t/many
cp "$(command -v busybox)" bin/sh
for program in /usr/bin/find "$(command -v getcap)"; do
    cp $program bin/ && cp --parents $(ldd $program | grep -o '/[^ ]*') .
done
for file in old/deep/a gone/deep/a opaque/deep/a folder/a file linked capable plain 'ä b'; do seq 9999 >"t/$file"; done
(cd t/many && touch $(seq 900))
ln t/linked t/second && ln t/linked t/third && ln -s "$(seq -s / 60)" t/long && mkfifo t/pipe
setcap cap_net_raw=ep t/capable cap_chown=p t/plain
find t -exec touch -h -d 2020-02-02 {} +
pack base

mv t/old t/new && rm -r t/gone t/folder t/file t/many/*7 && echo file >t/folder && mkdir -m 1777 t/file
chown 100000:70 't/ä b' && chmod 6750 't/ä b' && setcap -r t/plain && touch t/plain
pack top

cd ../.. && mkdir -p last/t/opaque && touch last/t/opaque/.wh..wh..opq last/t/opaque/new last/t/.wh.linked
tar -cf last.tar -C last t && umoci raw add-layer --image layout:top last.tar
"#;

/// Lists the folder `t`. The paths keep busybox from running its own `find`.
const LIST: &str = r"
bin/find t -printf '%p %y %m %U:%G %Ts %l\n' -type f -printf '%p has %n links\n'
bin/find t -type f -size +0 | xargs -I FILE md5sum FILE
bin/getcap -r t
";

#[test]
fn a_guest_has_the_tree_that_umoci_unpacks() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let folder = cluster.folder();
    script(folder, IMAGES)?;

    // The second import continues on the layer of the first.
    for tag in ["base", "top"] {
        image(&cluster, &format!("import {tag} oci:layout:{tag}"))?.success()?;
        let create = ["vm", "create", tag, "--image", tag, "--wait", "--", "sh"];
        cluster.node(1).fp(&create)?.success()?;

        let unpack = format!("umoci unpack --image layout:{tag} {tag}; cd {tag}/rootfs");
        let expected = script(folder, &format!("{unpack}{LIST}"))?;
        let found = shell(&cluster, 1, tag, LIST)?;
        assert!(expected.contains("cap_net_raw"));

        let expected = BTreeSet::from_iter(expected.lines());
        let found = BTreeSet::from_iter(found.lines());
        assert_eq!(&found - &expected, &expected - &found, "{tag}");
    }
    Ok(())
}
