//! Chooses a GGUF model, or the quantizations for a ladder, among the files of a repository. Pure.
//!
//! A repository usually has one model in many quantizations. Each is a file, or shards named
//! `NAME-00001-of-00003.gguf`, at the top or in a subfolder.

use crate::names::{INDEX, SINGLE};
use std::collections::{BTreeMap, BTreeSet};

const EXTENSION: &str = ".gguf";
/// The order of preference if no tag is given and there are several models.
const DEFAULT_TAGS: [&str; 6] = ["Q4_K_M", "MXFP4", "MXFP4_MOE", "Q4_0", "Q8_0", "NVFP4"];
/// Prefixes of files that are not models: draft heads, n-gram tables, importance matrices and macOS attributes.
const COMPANIONS: [&str; 7] = ["mtp-", "eagle3-", "dflash-", "dspark-", "ple-", "imatrix", "._"];
/// Words that mark a draft model anywhere in its path.
const DRAFTERS: [&str; 5] = ["dflash", "dspark", "eagle", "draft", "drafter"];
const RUNGS_MAX: usize = 3;
const SHARDS_MAX: u32 = 1024;
/// Maximum number of models listed in an error.
const LISTED_MAX: usize = 40;

/// Selects a GGUF model in a repository or folder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Choice {
    /// A quantization such as `Q4_K_M`, another part of the file's name, or a ladder: `LOW..HIGH` or `auto`.
    Tag(String),
    /// A file, or any shard of a split one.
    File(String),
}

impl Choice {
    pub(crate) fn as_str(&self) -> &str {
        let (Self::Tag(text) | Self::File(text)) = self;
        text
    }

    pub(crate) fn is_auto(&self) -> bool {
        matches!(self, Self::Tag(tag) if tag.eq_ignore_ascii_case("auto"))
    }

    /// The tags of `LOW..HIGH` or `LOW..MIDDLE..HIGH`.
    pub(crate) fn rungs(&self) -> Option<Vec<&str>> {
        matches!(self, Self::Tag(tag) if tag.contains("..")).then(|| self.as_str().split("..").collect())
    }
}

/// A [`Choice`] that selects no complete model. `available` is the [`list`] of the models to choose from.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChoiceError {
    #[error("there are no GGUF files here")]
    NoGguf,
    #[error("there are no GGUF files here; name the safetensors checkpoint without a tag or file")]
    OnlySafetensors,
    #[error("there is no file {name}; available: {available}")]
    UnknownFile { name: String, available: String },
    #[error("there is no quantization {tag}; available: {available}")]
    UnknownTag { tag: String, available: String },
    #[error("{tag} is ambiguous; choose one of: {available}")]
    AmbiguousTag { tag: String, available: String },
    #[error("there are several GGUF models; choose one, as ORG/NAME:TAG or by its file: {available}")]
    NoDefault { available: String },
    #[error("expected LOW..HIGH or LOW..MIDDLE..HIGH; available: {available}")]
    MalformedRange { available: String },
    #[error("{first} is not smaller than {second}; name the smallest quantization first")]
    UnorderedRange { first: String, second: String },
    #[error("the shard {name} is missing")]
    MissingShard { name: String },
}

/// `name` without its extension, if that is `.gguf`.
fn without_extension(name: &str) -> Option<&str> {
    let (stem, extension) = name.split_at_checked(name.len().checked_sub(EXTENSION.len())?)?;
    extension.eq_ignore_ascii_case(EXTENSION).then_some(stem)
}

pub(crate) fn is_gguf(name: &str) -> bool {
    without_extension(name).is_some()
}

/// Parses a shard's name into its stem and the number of shards.
fn split(name: &str) -> Option<(&str, u32)> {
    let (rest, count) = without_extension(name)?.rsplit_once("-of-")?;
    let (stem, index) = rest.rsplit_once('-')?;
    let number = |text: &str| text.parse().ok().filter(|_| text.len() == 5 && !text.starts_with('+'));
    let index: u32 = number(index)?;
    let count: u32 = number(count)?;
    ((1..=count).contains(&index) && count <= SHARDS_MAX).then_some((stem, count))
}

/// `name` without its shard numbers and extension.
pub(crate) fn stem(name: &str) -> &str {
    split(name).map(|(stem, _)| stem).or_else(|| without_extension(name)).unwrap_or(name)
}

/// The names of all shards of the model that `name` belongs to, in order. `no-ple-STEM.gguf` has its n-gram table in
/// `ple-STEM.gguf`, which comes last.
pub(crate) fn shards(name: &str) -> Vec<String> {
    let Some(bare) = without_extension(name) else { return vec![name.to_owned()] };
    let extension = &name[bare.len()..];
    let mut names: Vec<String> = match split(name) {
        Some((stem, count)) => (1..=count).map(|index| format!("{stem}-{index:05}-of-{count:05}{extension}")).collect(),
        None => vec![name.to_owned()],
    };
    let (folder, file) = stem(name).split_at(name.rfind('/').map_or(0, |at| at + 1));
    names.extend(file.strip_prefix("no-ple-").map(|rest| format!("{folder}ple-{rest}{extension}")));
    names
}

/// The quantization that a file's or folder's name ends with or contains, such as `Q4_K_M` or `UD-IQ2_XXS`.
pub(crate) fn tag(name: &str) -> Option<&str> {
    let stem = stem(name);
    let is_type = |word: &str| {
        let word = word.to_ascii_uppercase();
        let bits = ["Q", "IQ", "TQ", "MXFP", "NVFP"].into_iter().find_map(|prefix| word.strip_prefix(prefix));
        bits.is_some_and(|bits| bits.starts_with(|c: char| c.is_ascii_digit()))
            || ["F16", "FP16", "BF16", "F32", "FP32"].contains(&word.as_str())
    };
    // Candidates are tried from the right. One may start after an underscore, but does not end at one.
    let starts = stem.rmatch_indices(['-', '.', '_', '/']).map(|(at, _)| at + 1).chain([0]);
    let word_at = |start: usize| stem[start..].split(['-', '.', '/']).next().unwrap_or_default();
    let (start, word) = starts.map(|start| (start, word_at(start))).find(|(_, word)| is_type(word))?;
    let prefix = if stem[..start].ends_with("UD-") { "UD-".len() } else { 0 };
    Some(&stem[start - prefix..start + word.len()])
}

fn is_model(name: &str) -> bool {
    let file = name.rsplit('/').next().unwrap_or(name).to_ascii_lowercase();
    // Tell an importance matrix from a model quantized with one: the model has a quantization tag, while the matrix has
    // no tag or only a float tag.
    let is_quantized = || tag(&file).is_some_and(|tag| tag.contains('q') || tag.contains("fp4"));
    let is_matrix =
        (file.ends_with(".imatrix.gguf") && !is_quantized()) || (file.contains("imatrix") && tag(name).is_none());
    let is_companion = file.contains("mmproj") || COMPANIONS.iter().any(|start| file.starts_with(start));
    is_gguf(name) && !is_matrix && !is_companion
}

/// One file of each model.
fn models<'a>(names: &BTreeSet<&'a str>) -> Vec<&'a str> {
    // The last insertion wins, so the reverse order keeps each model's first shard.
    let by_stem: BTreeMap<_, _> =
        names.iter().rev().filter(|name| is_model(name)).map(|name| (stem(name), *name)).collect();
    let mut models: Vec<&str> = by_stem.into_values().collect();
    for word in DRAFTERS {
        models = without(models, word);
    }
    // `no-ple-NAME.gguf` lacks its n-gram table.
    let models = without(models, "ple");
    // Beside other models, a folder called `MTP` holds their draft layers.
    let is_in_mtp_folder = |name: &&str| name.split('/').any(|folder| folder.eq_ignore_ascii_case("mtp"));
    let (drafters, others): (Vec<_>, Vec<_>) = models.into_iter().partition(is_in_mtp_folder);
    if others.is_empty() { drafters } else { others }
}

/// The `models` whose paths lack `word`, with or without a version number. If all have it, it is part of the model's
/// name, and all are kept.
fn without<'a>(models: Vec<&'a str>, word: &str) -> Vec<&'a str> {
    let is_word = |part: &str| part.trim_end_matches(|c: char| c.is_ascii_digit()).eq_ignore_ascii_case(word);
    let others: Vec<_> = models.iter().copied().filter(|name| !name.split(['-', '.', '_', '/']).any(is_word)).collect();
    if others.is_empty() { models } else { others }
}

/// A key shared by all quantizations of one model: the normalized file name without its tag.
fn family(name: &str) -> String {
    let file = stem(name).rsplit('/').next().unwrap_or(name);
    let untagged = tag(file).map_or(file.to_owned(), |tag| file.replace(tag, ""));
    untagged.to_ascii_lowercase().replace("imatrix", "").replace(['-', '.', '_'], "")
}

/// The vision projector among `names` for the GGUF file `model`, from its folder or one above it. A projector that is
/// named after the model is preferred, then the nearest, then one of 16 bits. One with another name counts only if
/// there is no other model that it could belong to.
pub fn choose_projector<'a>(names: &BTreeSet<&'a str>, model: &str) -> Option<&'a str> {
    let model_family = family(model);
    let is_only_model = models(names).iter().all(|name| family(name) == model_family);
    let rank = |name: &'a str| {
        let (folder, file) = name.split_at(name.rfind('/').map_or(0, |at| at + 1));
        // In `NAME.Q8_0_mmproj.gguf`, the tag is found only without that word.
        let unmarked = file.to_ascii_lowercase().replace("mmproj", "-");
        let has_marker = unmarked.len() < file.len();
        let projector_family = family(&unmarked);
        let projector_family = projector_family.trim_end_matches("model");
        let shared_name_len = model_family.contains(projector_family).then_some(projector_family.len());
        // The highest rank wins, so f16 is preferred.
        let precision_rank = ["f32", "bf16", "f16"].iter().position(|wanted| tag(&unmarked) == Some(wanted));
        let is_projector = is_gguf(file) && has_marker && !file.starts_with("._");
        let fits_model = model.starts_with(folder) && (is_only_model || shared_name_len.is_some());
        (is_projector && fits_model).then_some(((shared_name_len, folder.len(), precision_rank), name))
    };
    names.iter().copied().filter_map(rank).max().map(|(_, name)| name)
}

/// The files among `names` of the GGUF model that `choice` selects. Returns `None` if no choice is given and `names`
/// contain a safetensors checkpoint or no model. A range selects its first rung, and `auto` the default quantization.
pub(crate) fn choose(names: &BTreeSet<&str>, choice: Option<&Choice>) -> Result<Option<Vec<String>>, ChoiceError> {
    let models = models(names);
    let has_safetensors = names.contains(SINGLE) || names.contains(INDEX);
    let chosen = match choice {
        None if models.is_empty() || has_safetensors => return Ok(None),
        Some(Choice::File(name)) if names.contains(name.as_str()) => name.as_str(),
        Some(_) if models.is_empty() && has_safetensors => return Err(ChoiceError::OnlySafetensors),
        Some(_) if models.is_empty() => return Err(ChoiceError::NoGguf),
        Some(Choice::File(name)) => {
            return Err(ChoiceError::UnknownFile { name: name.clone(), available: list(&models) });
        }
        Some(choice) if !choice.is_auto() => model_by_tag(&models, choice)?,
        _ => default_model(&models, choice.is_some_and(Choice::is_auto))?,
    };
    let shards = shards(chosen);
    match shards.iter().find(|shard| !names.contains(shard.as_str())) {
        Some(missing) => Err(ChoiceError::MissingShard { name: missing.clone() }),
        None => Ok(Some(shards)),
    }
}

/// The one model that a tag, or the first tag of a range, matches.
fn model_by_tag<'a>(models: &[&'a str], choice: &Choice) -> Result<&'a str, ChoiceError> {
    let wanted = match choice.rungs() {
        Some(rungs) if rungs.len() > RUNGS_MAX || rungs.contains(&"") => {
            return Err(ChoiceError::MalformedRange { available: list(models) });
        }
        Some(rungs) => rungs[0],
        None => choice.as_str(),
    };
    let found = tagged(models, wanted);
    match found[..] {
        [one] => Ok(one),
        [] => Err(ChoiceError::UnknownTag { tag: wanted.to_owned(), available: list(models) }),
        _ => Err(ChoiceError::AmbiguousTag { tag: wanted.to_owned(), available: list(&found) }),
    }
}

/// The only model, or the only one in the most preferred of [`DEFAULT_TAGS`].
fn default_model<'a>(models: &[&'a str], is_auto: bool) -> Result<&'a str, ChoiceError> {
    // `MTP` in a path may mean a model with that layer or the layer alone, so only a tag selects such a file.
    let plain = without(models.to_vec(), "mtp");
    let mut defaults = DEFAULT_TAGS.iter().map(|tag| tagged(&plain, tag));
    let mut default = defaults.find(|found| !found.is_empty()).unwrap_or_else(|| plain.clone());
    if is_auto {
        // `auto` needs only the model to be unambiguous.
        default.dedup_by_key(|name| family(name));
    }
    match default[..] {
        [one] => Ok(one),
        _ => Err(ChoiceError::NoDefault { available: list(models) }),
    }
}

/// The quantizations that `choice` allows among files with these sizes, as (bytes, first shard), smallest first.
pub(crate) fn quantizations(
    sizes: &BTreeMap<&str, u64>,
    choice: Option<&Choice>,
) -> Result<Vec<(u64, String)>, ChoiceError> {
    let names = sizes.keys().copied().collect();
    let measured = |mut shards: Vec<String>| {
        let bytes = shards.iter().try_fold(0u64, |sum, shard| Some(sum.saturating_add(*sizes.get(shard.as_str())?)))?;
        Some((bytes, shards.swap_remove(0)))
    };
    let Some(chosen) = choose(&names, choice)? else { return Ok(Vec::new()) };
    let chosen_family = family(&chosen[0]);
    let siblings = models(&names).into_iter().filter(|name| family(name) == chosen_family);
    let mut all: Vec<_> = siblings.filter_map(|name| measured(shards(name))).collect();
    all.sort();
    let Some(tags) = choice.and_then(Choice::rungs) else { return Ok(all) };
    let mut rungs = Vec::new();
    for tag in &tags {
        rungs.extend(choose(&names, Some(&Choice::Tag((*tag).into())))?.and_then(measured));
    }
    if let Some(at) = rungs.array_windows().position(|[rung, next]| rung.0 >= next.0) {
        return Err(ChoiceError::UnorderedRange { first: tags[at].to_owned(), second: tags[at + 1].to_owned() });
    }
    // `LOW..HIGH` also includes every size between the two.
    if let [(low, _), (high, _)] = rungs[..] {
        let between = all.into_iter().filter(|(bytes, _)| low < *bytes && *bytes < high);
        rungs.splice(1..1, between);
    }
    Ok(rungs)
}

/// The models that match `wanted` best. Those without `MTP` or `imatrix` in their paths win.
fn tagged<'a>(models: &[&'a str], wanted: &str) -> Vec<&'a str> {
    let is_wanted = |text: &str| text.eq_ignore_ascii_case(wanted);
    let words = |text: &str| format!("-{}-", text.to_ascii_lowercase().replace(['.', '/'], "-"));
    // Strictest first. The first rule that matches any model decides.
    let rules: [&dyn Fn(&str) -> bool; 4] = [
        &|name| is_wanted(stem(name)) || stem(name).rsplit('/').next().is_some_and(is_wanted),
        &|name| tag(name).is_some_and(is_wanted),
        &|name| words(stem(name)).contains(&words(wanted)),
        // `MXFP4` for `MXFP4_MOE`.
        &|name| tag(name).and_then(|tag| tag.to_ascii_uppercase().strip_suffix("_MOE").map(is_wanted)) == Some(true),
    ];
    let mut by_rule = rules.iter().map(|rule| models.iter().copied().filter(|name| rule(name)).collect::<Vec<_>>());
    let best = by_rule.find(|found| !found.is_empty()).unwrap_or_default();
    let (weighted, plain): (Vec<_>, _) =
        without(best, "mtp").into_iter().partition(|name| name.to_lowercase().contains("imatrix"));
    if plain.is_empty() { weighted } else { plain }
}

/// Lists each model by its tag, or by its file name if the tag is ambiguous.
fn list(models: &[&str]) -> String {
    let label = |name: &&str| tag(name).filter(|tag| tagged(models, tag) == [*name]).unwrap_or(name).to_owned();
    let mut labels: Vec<_> = models.iter().take(LISTED_MAX).map(label).collect();
    labels.sort();
    if models.len() > LISTED_MAX {
        labels.push(format!("and {} more", models.len() - LISTED_MAX));
    }
    labels.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_projector_is_chosen_by_name_folder_and_precision() {
        for (names, expected) in [
            ("a-Q4_0.gguf mmproj-BF16.gguf mmproj-F16.gguf mmproj-F32.gguf mmproj-Q8_0.gguf", Some("mmproj-F16.gguf")),
            ("Q8_0/a-Q8_0-00001-of-00002.gguf mmproj-model-f16.gguf b-Q8_0.gguf", Some("mmproj-model-f16.gguf")),
            ("a.Q4_0.gguf b.Q4_0.gguf a.mmproj-Q8_0.gguf b.mmproj-f16.gguf mmproj.gguf", Some("a.mmproj-Q8_0.gguf")),
            ("a3.6-Q4_0.gguf a3.5-Q4_0.gguf mmproj-a3.5-f16.gguf", None),
            ("renamed.gguf mmproj-x-f16.gguf", Some("mmproj-x-f16.gguf")),
            ("a-Q4_0.gguf other/mmproj-f16.gguf ._mmproj-f16.gguf mmproj-f16.gguf.part", None),
        ] {
            let model = names.split(' ').next().unwrap();
            assert_eq!(choose_projector(&names.split(' ').collect(), model), expected, "{names}");
        }
    }

    const REPOSITORY: [&str; 11] = [
        "config.json",
        "imatrix_unsloth.gguf",
        "mmproj-F16.gguf",
        "Qwen3.6-35B-Q4_K_M.gguf",
        "Qwen3.6-35B-Q4_K_S.gguf",
        "Qwen3.6-35B-UD-Q4_K_XL.gguf",
        "Qwen3.6-35B-IQ4_XS.gguf",
        "BF16/Qwen3.6-35B-BF16-00001-of-00002.gguf",
        "BF16/Qwen3.6-35B-BF16-00002-of-00002.gguf",
        "Q8_0/Qwen3.6-35B-Q8_0-00002-of-00002.gguf",
        "q6_k/model.gguf",
    ];

    fn chosen(names: &[&str], tag: Option<&str>) -> Result<String, String> {
        let choice = tag.map(|tag| if is_gguf(tag) { Choice::File(tag.into()) } else { Choice::Tag(tag.into()) });
        let files = choose(&names.iter().copied().collect(), choice.as_ref()).map_err(|error| error.to_string())?;
        Ok(files.unwrap_or_default().join(" "))
    }

    #[test]
    fn a_tag_names_one_model_in_any_case_and_folder() {
        for (tag, expected) in [
            (None, REPOSITORY[3].into()),
            (Some("q4_k_s"), REPOSITORY[4].into()),
            (Some("UD-Q4_K_XL"), REPOSITORY[5].into()),
            (Some("Q4_K_XL"), REPOSITORY[5].into()),
            (Some("Qwen3.6-35B-IQ4_XS"), REPOSITORY[6].into()),
            (Some("bf16"), REPOSITORY[7..9].join(" ")),
            (Some(REPOSITORY[8]), REPOSITORY[7..9].join(" ")),
            (Some("Q6_K"), REPOSITORY[10].into()),
        ] {
            assert_eq!(chosen(&REPOSITORY, tag), Ok(expected), "{tag:?}");
        }
        assert_eq!(chosen(&["a-UD-Q4_K_M.gguf", "a-Q4_K_M.gguf"], None).unwrap(), "a-Q4_K_M.gguf");
        assert_eq!(chosen(&["a-MXFP4_MOE.gguf", "a_f16.gguf"], Some("mxfp4")).unwrap(), "a-MXFP4_MOE.gguf");
    }

    #[test]
    fn an_error_lists_the_available_quantizations() {
        let available = "available: BF16, IQ4_XS, Q4_K_M, Q4_K_S, Q8_0, UD-Q4_K_XL, q6_k";
        for tag in ["Q4_K", "F16", "Q4", "other.gguf"] {
            let error = chosen(&REPOSITORY, Some(tag)).unwrap_err();
            assert!(error.contains(tag) && error.ends_with(available), "{error}");
        }
        let error = chosen(&REPOSITORY, Some("Q8_0")).unwrap_err();
        assert!(error.contains("Q8_0-00001-of-00002.gguf is missing"), "{error}");
        for tag in [None, Some("Q4_0")] {
            let error = chosen(&["1b.Q4_0.gguf", "3b.Q4_0.gguf"], tag).unwrap_err();
            assert!(error.ends_with("1b.Q4_0.gguf, 3b.Q4_0.gguf"), "{error}");
        }
        assert!(chosen(&[SINGLE], Some("Q4_0")).unwrap_err().contains("without a tag"));
    }

    #[test]
    fn importance_matrices_are_skipped_but_models_named_imatrix_are_not() {
        let names = ["a-BF16-imatrix.gguf", "a-imatrix.gguf", "a-f16.imatrix.gguf", "imatrix_a.gguf"];
        assert_eq!(chosen(&names, None).unwrap(), names[0]);
        assert_eq!(chosen(&["a.IQ2_M.imatrix.gguf"], None).unwrap(), "a.IQ2_M.imatrix.gguf");
        let both = ["a-Q4_0.gguf", "a-Q4_0-imatrix.gguf"];
        assert_eq!(chosen(&both, Some("Q4_0")).unwrap(), both[0]);
        assert_eq!(chosen(&both, Some("Q4_0-imatrix")).unwrap(), both[1]);
    }

    #[test]
    fn a_ladder_lists_complete_files_of_one_model_by_size() {
        let sizes = BTreeMap::from([
            ("a-UD-IQ1_S.gguf", 1),
            ("a-Q2_K.gguf", 2),
            ("other-Q3_K.gguf", 3),
            ("a-Q4_K_S.gguf", 4),
            ("a-Q5_K-00001-of-00002.gguf", 5),
            ("mmproj-a-F16.gguf", 6),
            ("Q8_0/a-Q8_0-00001-of-00002.gguf", 1),
            ("Q8_0/a-Q8_0-00002-of-00002.gguf", 7),
        ]);
        let listed = |tag: &str| {
            let found = quantizations(&sizes, Some(&Choice::Tag(tag.into())));
            found.map(|found| found.into_iter().map(|(bytes, _)| bytes).collect::<Vec<_>>())
        };
        assert_eq!(listed("q2_k..Q8_0").unwrap(), [2, 4, 8]);
        assert_eq!(listed("IQ1_S..Q2_K..Q8_0").unwrap(), [1, 2, 8]);
        assert_eq!(listed("auto").unwrap(), [1, 2, 4, 8]);
        assert_eq!(listed("Q3_K").unwrap(), [3]);
        for (tag, cause) in [
            ("Q8_0..Q2_K", "Q8_0 is not smaller than Q2_K"),
            ("Q2_K..Q2_K", "not smaller"),
            ("Q2_K..Q6_K", "no quantization Q6_K"),
            ("Q2_K..Q5_K", "is missing"),
            ("Q2_K..", "expected LOW..HIGH"),
            ("IQ1_S..Q2_K..Q4_K_S..Q8_0", "expected LOW..HIGH"),
        ] {
            assert!(listed(tag).unwrap_err().to_string().contains(cause), "{tag}");
        }
        assert_eq!(chosen(&["a-Q2_K.gguf", "a-Q6_K.gguf"], Some("auto")).unwrap(), "a-Q2_K.gguf");
        assert!(chosen(&["a-Q2_K.gguf", "b-Q6_K.gguf"], Some("auto")).is_err());
    }

    #[test]
    fn a_draft_model_is_never_the_default_or_a_rung() {
        let model = "UD-Q4_K_XL/a-UD-Q4_K_XL.gguf";
        for drafter in ["dspark-a-Q8_0.gguf", "dspark/a-Q8_0.gguf", "a-DFlash2-Q4_K_M.gguf", "a-MTP-Q8_0.gguf"] {
            assert_eq!(chosen(&[model, drafter], None).unwrap(), model, "{drafter}");
            assert_eq!(chosen(&[model, drafter], Some(drafter)).unwrap(), drafter);
            let rungs = quantizations(&[(model, 9), (drafter, 1)].into(), Some(&Choice::Tag("auto".into())));
            assert_eq!(rungs.unwrap(), [(9, model.to_owned())], "{drafter}");
        }
        assert!(chosen(&[model, "dspark-a-Q8_0.gguf"], Some("Q8_0")).unwrap_err().ends_with("available: UD-Q4_K_XL"));
        for named in ["a-MTP-Q2_K.gguf", "a-DSpark-Q2_K.gguf"] {
            assert_eq!(chosen(&[named, "dspark-a-Q8_0.gguf"], None).unwrap(), named);
        }
    }

    #[test]
    fn a_tag_does_not_select_the_mtp_layer_beside_a_model() {
        for drafter in ["MTP/a-Q8_0-MTP.gguf", "mtp/a-Q8_0.gguf", "a-MTP-Q8_0.gguf"] {
            assert_eq!(chosen(&["a-Q8_0.gguf", drafter], Some("Q8_0")).unwrap(), "a-Q8_0.gguf");
            assert_eq!(chosen(&["a-Q8_0.gguf", drafter], Some(drafter)).unwrap(), drafter);
            assert_eq!(chosen(&[drafter], Some("Q8_0")).unwrap(), drafter);
        }
        assert!(chosen(&["a-Q4_0.gguf", "MTP/a-Q8_0.gguf"], Some("Q8_0")).unwrap_err().ends_with("available: Q4_0"));
    }

    #[test]
    fn a_separate_ngram_table_is_no_model_and_a_whole_model_is_preferred() {
        let names = ["ple-a-Q8_0.gguf", "no-ple-a-Q8_0.gguf", "a-Q8_0.gguf"];
        for tag in [None, Some("Q8_0")] {
            assert_eq!(chosen(&names, tag).unwrap(), names[2]);
            assert_eq!(chosen(&names[..2], tag).unwrap(), "no-ple-a-Q8_0.gguf ple-a-Q8_0.gguf");
        }
    }

    #[test]
    fn safetensors_win_unless_a_tag_is_given() {
        let both = [SINGLE, "config.json", "model-q2_k.gguf"];
        assert_eq!(chosen(&both, None).unwrap(), "");
        assert_eq!(chosen(&both, Some("Q2_K")).unwrap(), both[2]);
        assert_eq!(chosen(&both[1..], None).unwrap(), both[2]);
    }
}
