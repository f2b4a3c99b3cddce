"""Splits a tier into slices, which separate machines can run."""

import argparse
import re


def parse_slice(text):
    """`2/3` gives the slice that takes every third item of a list, from the second on."""
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"expected a slice such as 2/3, not {text}")
    return slice(int(found[1]) - 1, None, int(found[2]))
