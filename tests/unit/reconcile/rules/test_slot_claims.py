"""Whether a primary was replaced while it was away, according to the `nodes.conf` of another node."""

import pytest

from valkey_bootstrap.reconcile.rules.slot_claims import parse_claim, replaced_primaries


def claim(nodes):
    """Build a claim from entries of the form ``ID PRIMARY EPOCH [SLOTS]``. The first is the node itself."""
    lines = []
    for entry in nodes.split(", "):
        node_id, primary, epoch, *slots = entry.split()
        role = "master" if primary == "-" else "slave"
        flags = role if lines else f"myself,{role}"
        lines.append(f"{node_id} 127.0.0.1:1@10001 {flags} {primary} 0 0 {epoch} connected {' '.join(slots)}")
    return parse_claim("\n".join(lines).encode())


@pytest.mark.parametrize(
    ("own", "witness", "successor"),
    [
        pytest.param("a - 3 0-9, b a 3", "b - 4 0-9, a - 3", "b", id="its replica took over"),
        pytest.param("a - 3 0-9, b a 3", "c b 4, b - 4 0-9, a - 3", "b", id="a third node knows"),
        pytest.param("a - 3 0-9, b a 3", "b - 4 0-9", "b", id="it was forgotten"),
        pytest.param("a - 3 0-9", "b - 4 0-9, a - 3", "b", id="a later node took over"),
        pytest.param("a - 3 0-9, b - 1", "b - 4 0-9, a - 3", "b", id="its predecessor took over again"),
        pytest.param("a - 3 0-9, b a 3", "b - 2 0-9, a b 2", None, id="the witness is stale"),
        pytest.param("a - 3 0-9, b - 2", "b - 7 0-9, a b 7", None, id="its predecessor raised its epoch"),
        pytest.param("a - 3 0-9, b - 2", "b - 7 0-9, a - 1", None, id="its predecessor knows an earlier term"),
        pytest.param("a - 3 0-9", "b - 7 5-9, a - 3 0-4", None, id="it got the slots of a dead node"),
        pytest.param("a c 3, c - 3 0-9", "b - 4 0-9, a - 3", None, id="it is a replica"),
    ],
)
def test_replaced_primaries(own, witness, successor):
    replaced = replaced_primaries({"a": claim(own)}, [claim(witness)])
    assert [peer.id for peer in replaced.values()] == ([successor] if successor else [])
