# Prints the crates' sections of THIRD-PARTY-NOTICES, for deploy/notices. Must work with mawk, the awk of the Dockerfiles' build stages.
#
# The three input files list the crates (NAME VERSION|LICENCE|REPOSITORY|DIRECTORY), their licence files, and their source files that contain a
# licence. The variable `grants` is a regular expression that recognises a licence, and `rule` is the line above and below a heading.

FILENAME == ARGV[1] {
    crates++
    name[crates] = $1
    licence[crates] = $2
    repository[crates] = $3
    directory[crates] = $4
    crate_in[$4] = crates
    next
}

{
    parent = $0
    while (!(parent in crate_in) && sub(/\/[^\/]*$/, "", parent)) {}
    crate = crate_in[parent]
    relative_path = substr($0, length(parent) + 2)
}

FILENAME == ARGV[2] {
    add_text(crate, relative_path, read_file($0))
    if (is_own_licence(crate, relative_path)) {
        has_licence_file[crate] = 1
        if (repository[crate] != "") licensed_crate[repository[crate], licence[crate]] = name[crate]
    }
}

FILENAME == ARGV[3] { add_licence_comments(crate, relative_path, $0) }

END {
    for (crate = 1; crate <= crates; crate++) {
        printf "\n%s\n%s: %s\n%s\n", rule, name[crate], licence[crate], rule
        if (repository[crate] != "") printf "\n%s\n", repository[crate]
        if (!(crate in has_licence_file)) printf "\nThis crate's package has no licence file. %s\n", substitute_licence(crate)
        for (number = 1; number <= text_count[crate]; number++) print_text(crate, number)
    }
    exit failed
}

# Returns whether a file is the licence of the crate itself. Bindings that are developed in the repository of their C library package that
# repository as a directory, whose licence also covers them.
function is_own_licence(crate, path,    parts, count) {
    count = split(repository[crate], parts, "/")
    if (count > 0 && index(path, parts[count] "/") == 1) path = substr(path, length(parts[count]) + 2)
    return path !~ /\// && toupper(path) ~ /LICEN|COPYING/
}

function read_file(path,    line, text) {
    while ((getline line <path) > 0) {
        sub(/\r$/, "", line)
        text = text line "\n"
    }
    close(path)
    return text
}

# Adds a text to a crate's section, unless the section already has it.
function add_text(crate, path, text,    words, number) {
    words = text
    gsub(/[ \t\n]+/, " ", words)
    if ((crate, words) in is_added) return
    is_added[crate, words] = 1
    number = ++text_count[crate]
    text_path[crate, number] = path
    text_content[crate, number] = text
    text_words[crate, number] = words
}

# Adds the comments of a source file that contain a licence. A comment is a /* block */ or a run of // lines.
function add_licence_comments(crate, relative_path, path,    line, comment, in_block) {
    while ((getline line <path) > 0) {
        sub(/\r$/, "", line)
        if (line ~ /^[ \t]*\/\*/) in_block = 1
        if (in_block || line ~ /^[ \t]*\/\//) {
            comment = comment line "\n"
            if (line ~ /\*\//) in_block = 0
            continue
        }
        if (comment ~ grants) {
            add_text(crate, relative_path, comment)
            has_licence_comment[crate] = 1
        }
        comment = ""
    }
    close(path)
}

# Returns a sentence that points to the licence text of a crate without a licence file, or reports an error if there is no such text.
function substitute_licence(crate) {
    if (licence[crate] ~ /Apache-2\.0/ && licence[crate] !~ / AND | WITH /)
        return "It is used under the Apache License, Version 2.0, which is at the end of this file."
    if ((repository[crate], licence[crate]) in licensed_crate)
        return "The licence of " licensed_crate[repository[crate], licence[crate]] ", from the same repository, applies."
    if (crate in has_licence_comment)
        return "Its source files contain the licence."
    printf "error: found no licence text for the crate %s in %s; use a version that has a licence file\n", name[crate], directory[crate] >"/dev/stderr"
    failed = 1
}

# Prints a text of a crate. A long text, such as the Apache License, is printed only once and then referred to.
function print_text(crate, number,    words) {
    words = text_words[crate, number]
    printf "\n--- %s ---\n\n", text_path[crate, number]
    if (length(words) > 4000 && words in first_use) {
        printf "The same text as %s, above.\n", first_use[words]
        return
    }
    first_use[words] = text_path[crate, number] " of " name[crate]
    printf "%s", text_content[crate, number]
}
