package quorate.runner;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;

/** A part of one of the lists: a heading of the form `KIND: TEXT`, and the indented entries below it. */
record Section(String kind, String text, List<String> entries) {
    /** Reads a list whose headings must have one of these kinds. Lines that start with `#` are comments. */
    static List<Section> read(Path file, Set<String> kinds) throws IOException {
        var sections = new ArrayList<Section>();
        for (var line : Files.readAllLines(file)) {
            if (line.isBlank() || line.strip().startsWith("#")) {
                continue;
            }
            if (line.startsWith(" ") && !sections.isEmpty()) {
                sections.get(sections.size() - 1).entries.add(line.strip());
                continue;
            }

            var parts = line.split(": ", 2);
            if (parts.length < 2 || parts[1].isBlank() || !kinds.contains(parts[0])) {
                throw new UsageException(file + ": expected `KIND: TEXT` with one of the kinds " + kinds + ", but found: " + line);
            }
            sections.add(new Section(parts[0], parts[1], new ArrayList<>()));
        }
        return sections;
    }

    /** Returns the entries of all sections of a kind. */
    static List<String> entries(List<Section> sections, String kind) {
        return sections.stream().filter(section -> section.kind.equals(kind)).flatMap(section -> section.entries.stream()).toList();
    }
}
