//! Checks that modules have no import cycles and that the proxy's layers depend only on lower layers.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::LazyLock,
};

use regex::Regex;

use super::tidy::{PACKAGE_SOURCES, root, sources};

static USE_STATEMENT: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?m)^ *(pub(?:\([^)]*\))? )?use ([^;]+);").unwrap());
static USE_TREE_TOKEN: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"[\w:]+|[{},]").unwrap());
static INLINE_PATH: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?:pub\(in )?\b(?:crate|super|self)::[\w:]+").unwrap());

/// Module → the modules of the same crate that it uses.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// The paths within its own crate that a source file refers to, as written.
#[derive(Default)]
struct ModuleImports {
    used: Vec<String>,
    /// Re-exported paths. Importing a re-export counts as a dependency on the defining module.
    reexported: Vec<String>,
}

/// The source directories of the data plane, each with its layers, lowest first.
const LAYERS: [(&str, &[&str]); 2] = [
    ("crates/http/src", &["memory", "takeover", "worker", "net", "framing", "head"]),
    (
        "crates/proxy/src",
        &[
            "shared",
            "reloading",
            "decoder",
            "limiter",
            "cache",
            "extension",
            "auth",
            "policy",
            "upstream",
            "spool",
            "files",
            "routing",
            "exchange",
            "downstream",
            "listeners",
            "reports",
            "internal",
        ],
    ),
];

#[test]
fn modules_have_no_import_cycles() {
    for crate_sources in PACKAGE_SOURCES {
        let modules = module_import_graph(&root().join(crate_sources));
        for graph in [directory_import_graph(&modules), modules] {
            let cycles = modules_in_cycles(graph);
            assert!(cycles.is_empty(), "{crate_sources}: these modules import each other: {cycles:#?}");
        }
    }
}

#[test]
fn each_layer_of_the_data_plane_uses_only_those_below() {
    for (sources, layers) in LAYERS {
        // The crate's root has an empty name, and belongs to no layer.
        let layer = |module: &str| {
            let directory = module.split("::").next().filter(|name| !name.is_empty())?;
            let position = layers.iter().position(|layer| *layer == directory);
            Some(position.unwrap_or_else(|| panic!("{sources}/{directory} is not listed in LAYERS")))
        };
        let broken: Vec<String> = module_import_graph(&root().join(sources))
            .iter()
            .flat_map(|(module, imports)| imports.iter().map(move |import| (module, import)))
            .filter(|(module, import)| {
                layer(module).is_some_and(|own| layer(import).is_some_and(|other| other > own))
            })
            .map(|(module, import)| format!("{sources}: {module} uses {import}"))
            .collect();
        assert!(broken.is_empty(), "{}", broken.join("\n"));
    }
}

#[test]
fn cycles_are_detected_in_every_import_syntax() {
    let folder = tempfile::tempdir().unwrap();
    let write = |file: &str, text: &str| std::fs::write(folder.path().join(file), text).unwrap();
    std::fs::create_dir(folder.path().join("a")).unwrap();
    write("lib.rs", "use self::a::inner::Thing;");
    write("a/mod.rs", "pub use self::inner::Thing;\nuse crate::{\n    b::Other,\n    c,\n};");
    write("a/inner.rs", "use super::super::e::Low;");
    write("b.rs", "fn f() { crate::c::g() }");
    write("c.rs", "// use crate::e::Nothing;\nuse crate::d;");
    write("d.rs", "use crate::a::{Deep, inner::{Thing as Renamed}};");
    // `f` imports `a::Thing`, which resolves to `a::inner` and is not part of a cycle.
    write("e.rs", "");
    write("f.rs", "use crate::a::Thing;");
    let found = || modules_in_cycles(module_import_graph(folder.path())).into_keys().collect::<Vec<_>>();
    assert_eq!(found(), ["a", "b", "c", "d"]);
    write("e.rs", "use crate::a::Thing;");
    assert_eq!(found(), ["a", "a::inner", "b", "c", "d", "e"]);
}

/// Returns the modules involved in cycles, by repeatedly removing modules that have no imports or no
/// importers.
fn modules_in_cycles(mut graph: ImportGraph) -> ImportGraph {
    loop {
        let modules: BTreeSet<String> = graph.keys().cloned().collect();
        let imported: BTreeSet<String> = graph.values().flatten().cloned().collect();
        graph.retain(|module, imports| {
            imports.retain(|import| modules.contains(import));
            !imports.is_empty() && imported.contains(module)
        });
        if graph.len() == modules.len() {
            return graph;
        }
    }
}

/// Collapses the module graph to the crate's top-level modules.
fn directory_import_graph(modules: &ImportGraph) -> ImportGraph {
    let top = |module: &String| module.split("::").next().unwrap().to_owned();
    let mut folders = ImportGraph::new();
    for (module, imports) in modules {
        let own = top(module);
        let others = imports.iter().map(top).filter(|other| *other != own);
        folders.entry(own.clone()).or_default().extend(others);
    }
    folders
}

/// The imports between the modules of the crate whose sources are in `folder`.
fn module_import_graph(folder: &Path) -> ImportGraph {
    let module = |file: &Path| {
        let path = file.strip_prefix(folder).unwrap().with_extension("");
        let names = path.iter().map(|name| name.to_str().unwrap());
        names.filter(|name| !["lib", "main", "mod"].contains(name)).collect::<Vec<_>>().join("::")
    };
    let mut modules: BTreeMap<String, ModuleImports> = BTreeMap::new();
    // Imports in test code are ignored.
    let is_test = |file: &PathBuf| {
        file.strip_prefix(folder)
            .unwrap()
            .iter()
            .any(|part| part == "tests" || part == "tests.rs" || part == "suite.rs")
    };
    for file in sources(folder).into_iter().filter(|file| !is_test(file)) {
        let names = ModuleImports::from_source(&std::fs::read_to_string(&file).unwrap());
        let module_names = modules.entry(module(&file)).or_default();
        module_names.used.extend(names.used);
        module_names.reexported.extend(names.reexported);
    }
    let reexported: BTreeMap<String, String> = modules
        .iter()
        .flat_map(|(module, names)| {
            names.reexported.iter().map(move |path| (module, absolute_module_path(module, path)))
        })
        .map(|(module, path)| (absolute_module_path(module, path.rsplit("::").next().unwrap()), path))
        .collect();
    let owner = |mut path: String| {
        loop {
            // The longest prefix that is a module owns the path. The next segment may be a re-exported item.
            let ends = path.match_indices("::").map(|(end, _)| end).chain([path.len()]);
            let prefixes: Vec<&str> = ends.map(|end| &path[..end]).collect();
            let module = prefixes.iter().rposition(|prefix| modules.contains_key(*prefix));
            let item = prefixes.get(module.map_or(0, |module| module + 1));
            match item.and_then(|item| Some((item, reexported.get(*item)?))) {
                Some((item, elsewhere)) => path = format!("{elsewhere}{}", &path[item.len()..]),
                None => return module.map_or_else(String::new, |module| prefixes[module].to_owned()),
            }
        }
    };
    modules
        .iter()
        .map(|(module, names)| {
            let used = names.used.iter().map(|path| owner(absolute_module_path(module, path)));
            (module.clone(), used.filter(|used| used != module).collect())
        })
        .collect()
}

/// Resolves `path`, as written in `module`, relative to the crate root.
fn absolute_module_path(module: &str, path: &str) -> String {
    let mut full: Vec<&str> = module.split("::").filter(|name| !name.is_empty()).collect();
    for name in path.split("::") {
        match name {
            "crate" => full.clear(),
            "self" => {}
            "super" => drop(full.pop()),
            name => full.push(name),
        }
    }
    full.join("::")
}

impl ModuleImports {
    fn from_source(source: &str) -> Self {
        let source = source.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
        let lines: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
        let code = lines.join("\n");
        let mut names = Self::default();
        for found in USE_STATEMENT.captures_iter(&code) {
            let list = if found.get(1).is_some() { &mut names.reexported } else { &mut names.used };
            expand_use_tree("", &mut USE_TREE_TOKEN.find_iter(&found[2]).map(|token| token.as_str()), list);
        }
        let code = USE_STATEMENT.replace_all(&code, "");
        names.used.extend(INLINE_PATH.find_iter(&code).map(|path| path.as_str().to_owned()));
        let is_own = |path: &String| ["crate", "super", "self"].contains(&path.split("::").next().unwrap());
        names.used.retain(is_own);
        names.reexported.retain(is_own);
        names
    }
}

/// Expands a use tree such as `a::{b, c}, d}` into full paths that start with `prefix`.
fn expand_use_tree<'a>(prefix: &str, tokens: &mut impl Iterator<Item = &'a str>, paths: &mut Vec<String>) {
    while let Some(token) = tokens.next() {
        match token {
            "}" => return,
            "{" => expand_use_tree(&paths.pop().unwrap(), tokens, paths),
            "," => {}
            // An alias is no path. Taken for one, a re-export would resolve to itself for ever.
            "as" => drop(tokens.next()),
            name => paths.push(format!("{prefix}{name}")),
        }
    }
}
