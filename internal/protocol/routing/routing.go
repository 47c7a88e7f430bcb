// Package routing maps routing keys to hash slots. SDKs, nodes and state machines must all compute the same slot.
package routing

import "github.com/zeebo/xxh3"

// Slot returns the slot of a routing key: the top 16 bits of its 64-bit XXH3 hash. Stored rows and tokens contain
// slots, so this function never changes.
func Slot(key string) uint16 { return uint16(xxh3.HashString(key) >> 48) }
