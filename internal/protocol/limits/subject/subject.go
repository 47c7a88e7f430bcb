// Package subject normalizes the values that rate limits are keyed by, such as client names and IP addresses. These values are
// untrusted: a client must not be able to bypass a limit with an invalid value or an alternative spelling.
package subject

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/netip"
	"strings"
	"unicode/utf8"
)

const (
	// MaxBytes is the maximum length of a value that is used unchanged.
	MaxBytes = 512
	// keptBytes is the length of the prefix that hashedForm keeps, so that prefix policies still match.
	keptBytes = 400
	// wildcard is the client name that assigns a policy to all clients.
	wildcard = "*"
)

// Normalize returns the value unchanged if it is valid. If it is too long, is not UTF-8 or has a NUL character, Normalize returns
// a prefix and a hash of the whole value.
func Normalize(value string) string {
	if len(value) <= MaxBytes && utf8.ValidString(value) && strings.IndexByte(value, 0) < 0 {
		return value
	}
	return hashedForm(value)
}

// Client normalizes a client name as Normalize does. It also hashes the name "*", which policy assignments reserve for all
// clients.
func Client(name string) string {
	if name == wildcard {
		return hashedForm(name)
	}
	return Normalize(name)
}

// hashedForm returns a sanitized prefix of value, followed by "~" and a hash of the whole value.
func hashedForm(value string) string {
	hash := sha256.Sum256([]byte(value))
	kept := strings.ToValidUTF8(value[:min(len(value), keptBytes)], "?")
	return strings.ReplaceAll(kept, "\x00", "?") + "~" + hex.EncodeToString(hash[:16])
}

// Address returns the canonical form of an IP address. An IPv4-mapped IPv6 address becomes the IPv4 address. The zone,
// which names a network interface, is removed.
func Address(ip string) (string, error) {
	a, err := netip.ParseAddr(ip)
	if err != nil {
		return "", fmt.Errorf("%.64q is not an IP address", ip)
	}
	return a.Unmap().WithZone("").String(), nil
}
