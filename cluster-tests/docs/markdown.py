"""Splits a Markdown page into prose, blocks and test directives. run.py documents the directives.

As a program, `markdown.py PAGE.md NAME` prints the block that is marked `release NAME` or `file NAME`.
"""

import re
import sys
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

PROGRAM_TAGS = ["sh", "python", "go"]
DATA_TAGS = ["text", "toml", "yaml", "properties", "ini", "json", "mermaid"]

ELEMENT = re.compile(
    r"^[ ]*(?P<fence>```+)(?P<tag>[^`\n]*)\n(?P<body>.*?)^[ ]*(?P=fence)[ ]*$"
    r"|^[ ]*<!--\s*test:[ ]*(?P<directive>\w*)(?P<argument>.*?)-->",
    re.MULTILINE | re.DOTALL,
)


class PageError(Exception):
    def __init__(self, line, message):
        super().__init__(message)
        self.line = line


@dataclass
class Block:
    line: int = 0
    tag: str = ""
    text: str = ""
    expected: list[str] = field(default_factory=list)
    background: str | None = None
    file: str | None = None
    release: str | None = None
    fails: bool = False
    containers: bool = False
    kubernetes: bool = False
    nightly: bool = False
    long: bool = False

    def apply_directive(self, line, name, argument):
        is_quoted = len(argument) >= 2 and argument[0] == argument[-1] == '"'
        if name == "expect" and is_quoted:
            self.expected.append(argument[1:-1])
        elif name == "background" and is_quoted:
            self.background = argument[1:-1]
        elif name in ("file", "release") and argument:
            setattr(self, name, argument)
        elif name in ("fails", "containers", "kubernetes", "nightly", "long") and not argument:
            setattr(self, name, True)
        else:
            raise PageError(line, f"invalid directive: {name} {argument}")


def line_of(text, position):
    return text.count("\n", 0, position) + 1


def prose(text):
    """Returns the page without its blocks and directives. Line numbers do not change."""
    return ELEMENT.sub(lambda element: "\n" * element[0].count("\n"), text)


def blocks_to_run(text):
    """Returns the blocks that are run, saved as files or left to `.ci/packages`, in order."""
    remainder = prose(text)
    if stray := re.search(r"^[ >]*(```|~~~)|<!--\s*test\b", remainder, re.MULTILINE):
        raise PageError(line_of(remainder, stray.start()), "this block or directive is unterminated or misplaced")

    blocks = []
    block = Block()
    for element in ELEMENT.finditer(text):
        line = line_of(text, element.start())
        if element["fence"]:
            block.tag = element["tag"].strip()
            block.text = textwrap.dedent(element["body"])
        elif element["directive"] == "run":
            block.tag = "sh"
            block.text = textwrap.dedent(element["argument"]).strip() + "\n"
        else:
            block.apply_directive(line, element["directive"], element["argument"].strip())
            if not text[element.end() :].lstrip().startswith(("```", "<!--")):
                raise PageError(line, "a directive must be directly before a block")
            continue

        block.line = line
        if block.file or block.release or block.tag in PROGRAM_TAGS:
            blocks.append(block)
        elif block.tag not in DATA_TAGS:
            raise PageError(line, f"a block needs one of these tags: {', '.join(PROGRAM_TAGS + DATA_TAGS)}")
        elif block != Block(line, block.tag, block.text):
            raise PageError(line, f"a {block.tag} block is not run, so its directives would have no effect")
        block = Block()
    return blocks


def print_block(page, name):
    blocks = [block for block in blocks_to_run(Path(page).read_text()) if name in (block.release, block.file)]
    if len(blocks) != 1:
        sys.exit(f"{page} must have one block that is marked `release {name}` or `file {name}`, but has {len(blocks)}")
    print(blocks[0].text, end="")


if __name__ == "__main__":
    print_block(*sys.argv[1:])
