//! Tests how the commands of the manual are read, and that tests run them.

use anyhow::{Result, bail, ensure};
use overlay_tests::manual::Page;

const EXAMPLE: &str = "# Title

1. A step:

   ```
   # No heading
   node-2# overlay init \\
       --swarm    # a comment
   Cluster 93c6 has   a ... node.
   ...
   $ helm template |
     kubectl apply
   ```

### Subsection

```
node-1# overlay status
```
";

#[test]
fn section_yields_its_commands_and_checks_their_output() -> Result<()> {
    let page = Page::from_text(EXAMPLE.to_owned());
    let [init, helm] = &page.steps("Title")?[..] else {
        bail!("{:?}", page.sections());
    };
    ensure!(init.node == Some(2) && init.line == "overlay init --swarm");
    ensure!(helm.node.is_none() && helm.line == "helm template | kubectl apply");
    init.check("A warning\nCluster 93c6 has a new node.")?;
    ensure!(init.check("Cluster 93c6 has a new manager.").is_err());

    let other_id = "Cluster 51ab has a new node.";
    ensure!(init.check(other_id).is_err());
    page.ignoring_numbers().steps("Title")?[0].check(other_id)
}
