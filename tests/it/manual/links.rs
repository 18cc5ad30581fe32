//! Every relative link and anchor in the repository's Markdown files resolves.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::tidy::root;

/// The Markdown files below `folder`, without hidden folders and build output.
fn pages(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let path = entry.path();
        if entry.file_type().unwrap().is_dir() {
            let name = entry.file_name();
            if name != "target" && !name.to_string_lossy().starts_with('.') {
                found.extend(pages(&path));
            }
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

/// The lines outside fenced code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// The targets of inline links and images.
fn targets(page: &str) -> impl Iterator<Item = &str> {
    prose(page).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| Some(rest.split_once(')')?.0))
}

/// The anchors that GitHub generates for the headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).filter(|line| line.starts_with('#')) {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let slug: String = title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect();
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

/// The relative links of a page that lead nowhere.
fn broken_links(page: &Path) -> Vec<String> {
    let is_broken = |target: &&str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let path = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
        match anchor {
            "" => !path.exists(),
            anchor => !fs::read_to_string(path).is_ok_and(|text| anchors(&text).contains(anchor)),
        }
    };
    let text = fs::read_to_string(page).unwrap();
    targets(&text).filter(|target| !target.contains("://")).filter(is_broken).map(str::to_owned).collect()
}

#[test]
fn all_links_resolve() {
    let pages = pages(&root());
    assert!(pages.contains(&root().join("docs/design/placement.md")), "{pages:?}");
    let broken: Vec<_> =
        pages.iter().map(|page| (page, broken_links(page))).filter(|(_, links)| !links.is_empty()).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn missing_files_and_anchors_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("b.md"), "# The `--kv` flag\n## Limits\n## Limits\n```sh\n# comment\n```\n").unwrap();
    let page = folder.path().join("a.md");
    let text = "# Top\n[1](b.md) [2](b.md#the---kv-flag) [3](b.md#limits-1) [4](#top) [5](https://example.com/c.md)\n\
                ![6](c.png) [7](b.md#comment) [8](#limits)\n```\n[9](c.md)\n```\n";
    fs::write(&page, text).unwrap();
    assert_eq!(broken_links(&page), ["c.png", "b.md#comment", "#limits"]);
}
