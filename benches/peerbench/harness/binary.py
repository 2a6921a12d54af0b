"""Identifies the measured binary from its contents."""

import hashlib
import struct
from pathlib import Path

PT_INTERP, PT_NOTE = 3, 4
# The header of the ELF note that glibc's startup code adds to every program. musl has no such note.
GLIBC_ABI_TAG = struct.pack("<III4s", 4, 16, 1, b"GNU\0")


def checksum(path):
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()[:12]


def linkage(path):
    data = Path(path).read_bytes()
    if not data.startswith(b"\x7fELF\x02\x01"):  # 64-bit, little-endian
        return "unknown linkage"
    table, entry_size, entries = struct.unpack_from("<32xQ14xHH", data)
    segments = [struct.unpack_from("<I4xQ16xQ", data, table + index * entry_size) for index in range(entries)]
    is_dynamic = any(kind == PT_INTERP for kind, _, _ in segments)
    is_glibc = any(kind == PT_NOTE and GLIBC_ABI_TAG in data[start : start + size] for kind, start, size in segments)
    return f"{'dynamically' if is_dynamic else 'statically'} linked with {'glibc' if is_glibc else 'musl'}"
