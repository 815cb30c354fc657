"""Run the fuzzer: `python -m tests.fuzzing`, 1,000,000 mutated and 100,000 forged messages."""

import argparse
import sys
import time
from collections import Counter

from tests.fuzzing.fuzz import Mode, fuzz_seed


def fuzz_messages(mode: Mode, messages: int, first: int = 0) -> tuple[Counter[str], int]:
    """Run seeds until `messages` bad messages have arrived; return their fates and the failures."""
    outcomes: Counter[str] = Counter()
    seed, failed, started = first, 0, time.process_time()
    while outcomes.total() < messages and failed < 10:
        try:
            outcomes += fuzz_seed(seed, mode)
        except Exception as error:
            failed += 1
            print(f"fuzz_seed({seed}, {mode!r}): {type(error).__name__}: {error}", flush=True)
        seed += 1
    seconds = time.process_time() - started
    print(
        f"{mode}: {outcomes.total()} messages, {seed - first} runs, {failed} failed, {seconds:.0f}"
        " s"
    )
    print(" ", ", ".join(f"{code} {count}" for code, count in sorted(outcomes.items())), flush=True)
    return outcomes, failed


def main() -> int:
    parser = argparse.ArgumentParser(description="Send bad messages to twins and clouds.")
    parser.add_argument("--mutated", type=int, default=1_000_000, help="a quarter of them signed")
    parser.add_argument("--forged", type=int, default=100_000, help="well-formed and signed")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    counts: dict[Mode, int] = {
        "forged": options.forged,
        "mutated": options.mutated // 4,
        "damaged": options.mutated - options.mutated // 4,
    }
    return min(
        1, sum(fuzz_messages(mode, count, options.first)[1] for mode, count in counts.items())
    )


if __name__ == "__main__":
    sys.exit(main())
