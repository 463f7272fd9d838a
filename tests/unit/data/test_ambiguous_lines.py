"""A command is read as its author meant it, or refused with the cause."""

import pytest

from valkey_bootstrap.data.file_types import open_file
from valkey_bootstrap.errors import UsageError

COMMENTS = [
    "# two tags", "#", "## note", "  #tags", "\t#tags", "#two tags", "#add tags", "#TODO: more", "#größe ändern",
    "# Ann's tags", "// two", "//two tags", "-- two", "\t-- two", "--two tags", "/* two */", "/* two", "/*two*/",
]  # fmt: skip
AMBIGUOUS = {
    **{f"SADD tags x y {comment}": "a comment" for comment in COMMENTS},
    'SET a "b" # c': "a comment",
    "SADD #general ada #two users": "a comment",
    "INCR visits;": "a `;`",
    "FLUSHALL;": "a `;`",
    'SET a "b";': "a `;`",
    "RPUSH a b; RPUSH a c": "a `;`",
    "RPUSH a b;RPUSH a c": "a `;`",
    "SET a \xabb c\xbb": "curly quotes",
    "SET a \u201cb c\u201d": "curly quotes",
    "SET a \u201db\u201d": "curly quotes",
    "SET a \u2018b c\u2019": "curly quotes",
    "SET a\xa0b c": "a no-break space",
    "SET a 1\u202f000": "a no-break space",
    r'SET a "Zo\u00eb"': r"escape `\u`",
    r'SET a "\\\U0001f600"': r"escape `\U`",
    r'SET a "\d+"': r"escape `\d`",
    r'SET a "\303\253"': r"escape `\3`",
}
DATA = {
    "HSET theme bg #fff": ["bg", "#fff"],
    "HSET theme bg   #FFEEDD font arial": ["bg", "#FFEEDD", "font", "arial"],
    "HSET order id #42 state paid": ["id", "#42", "state", "paid"],
    "SADD tags #python #valkey": ["#python", "#valkey"],
    "ZADD tags 1 #python 2 #valkey": ["1", "#python", "2", "#valkey"],
    "SADD languages c# java": ["c#", "java"],
    "PUBLISH #general hello": ["hello"],
    f"ACL SETUSER app #{'ab' * 32} on": ["app", f"#{'ab' * 32}", "on"],
    "SORT a GET # get #": ["GET", "#", "get", "#"],
    "RPUSH argv --force - 1": ["--force", "-", "1"],
    "HSET page url https://a/b#c src //cdn.example/a.js type js": [
        "url", "https://a/b#c", "src", "//cdn.example/a.js", "type", "js",
    ],
    "RPUSH routes /*/index */ /*": ["/*/index", "*/", "/*"],
    "SET type text/html;charset=utf-8": ["text/html;charset=utf-8"],
    "SET name O\u2019Brien": ["O\u2019Brien"],
    """RPUSH a "b # c" '#' "d;" "\u201ce\xa0f" '--' """: ["b # c", "#", "d;", "\u201ce\xa0f", "--"],
    r'SET a "\/\'\x41\t"': ["/'A\t"],
    r"SET a 'it\'s # 1'": ["it's # 1"],
    r"""RPUSH a '"Zo\u00eb"' "Zo\\u00eb" Zo\u00eb""": [r'"Zo\u00eb"', r"Zo\u00eb", r"Zo\u00eb"],
}  # fmt: skip


@pytest.fixture
def script(tmp_path):
    def open_lines(*lines):
        (tmp_path / "seed.txt").write_text("\r\n".join(lines))
        return open_file(tmp_path / "seed.txt")

    return open_lines


@pytest.mark.parametrize("line", AMBIGUOUS, ids=lambda line: line[:40])
def test_an_ambiguous_line_is_refused_or_skipped(script, line):
    with pytest.raises(UsageError, match=r"seed\.txt` has .* on line 2") as caught:
        script("PING", line).scan()
    assert AMBIGUOUS[line] in caught.value.message
    assert "if it is data" in caught.value.hint

    file = script("PING", line)
    assert file.scan(keep_going=True).total == 1
    assert [each.number for each in file.lines()] == [1]


@pytest.mark.parametrize("line", DATA)
def test_what_only_looks_ambiguous_is_data(script, line):
    (parsed,) = script("# a comment; // \u201cany\u201d", line).lines()
    assert [arg.decode() for arg in parsed.args[2:]] == DATA[line]


@pytest.mark.parametrize("line", ["SELECT 1 # cache", "SELECT 1;", "SELECT\xa01"])
def test_an_ambiguous_select_is_never_skipped(script, line):
    with pytest.raises(UsageError, match="on line 1"):
        script(line, "SET a 1").scan(keep_going=True)


def test_lines_keep_their_numbers_in_a_long_file(script):
    values = ["x" * (100_000 if number % 5000 == 0 else number % 50 + 1) for number in range(1, 20_001)]
    lines = script(*(f"ECHO {value}" for value in values)).lines()
    assert [(line.number, line.args[1].decode()) for line in lines] == list(enumerate(values, 1))
