"""Files give the same text, however they were saved."""

import pytest

from p2pftl.core.utils.text_files import decode_text
from p2pftl.policies.network_files import TopologyFile

TEXT = "a b\r\nb Köln\r\n"


@pytest.mark.parametrize(
    ("encoding", "guessed_line"), [("utf-8", 0), ("utf-8-sig", 0), ("utf-16", 0), ("cp1252", 2)]
)
def test_each_encoding_gives_the_same_text_and_a_guess_names_its_line(encoding, guessed_line):
    assert decode_text(TEXT.encode(encoding)) == (TEXT, guessed_line)


def test_line_in_another_encoding_changes_no_other_line():
    assert decode_text(TEXT.encode() + TEXT.encode("cp1252")) == (2 * TEXT, 4)


def test_edge_list_from_powershell_gives_the_graph_of_a_clean_one(tmp_path):
    file = tmp_path / "graph.edgelist"
    file.write_bytes("a b\r\nb c\r\n".encode("utf-16"))
    graph = TopologyFile(str(file)).build(0).graph()
    assert sorted(map(sorted, graph.edges)) == [["a", "b"], ["b", "c"]]
