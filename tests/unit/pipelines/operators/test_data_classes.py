"""Which exceptions of user code suggest bad data rather than an outage."""

import binascii
import sqlite3
import struct
import zlib

import pytest

from pipelines.operators.blame import class_name, is_data_class

OF_DATA = [ValueError, KeyError, binascii.Error, struct.error, zlib.error]


@pytest.mark.parametrize("kind", [*OF_DATA, RuntimeError, PermissionError, sqlite3.Error])
def test_errors_of_decoding_suggest_bad_data(kind):
    assert (kind in OF_DATA) == is_data_class(class_name(kind()))
