"""The size limit that 0.5.0 had for uncompacted snapshots. It has no effect."""

from pistage.core import limits

EXPANDED_BYTES = 512 * limits.MIB
