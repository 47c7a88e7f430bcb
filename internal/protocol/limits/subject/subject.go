// Package subject normalizes the values by which rate limits count, such as client names and IP addresses. The clients
// that are limited choose these values, and must not be able to avoid a limit with an invalid value or another
// spelling.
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
	// keptBytes is the length of the prefix that is kept of a longer value, so that policies for a prefix still match.
	keptBytes = 400
	// everyone means every client in assignments of policies.
	everyone = "*"
)

// Fit returns the value unchanged if it is valid. If it is too long, is not UTF-8 or has a NUL character, Fit returns
// its beginning and a hash of the whole value.
func Fit(value string) string {
	if len(value) <= MaxBytes && utf8.ValidString(value) && strings.IndexByte(value, 0) < 0 {
		return value
	}
	return replace(value)
}

// Client is like Fit, for the name of a client. It also replaces the name that means every client.
func Client(name string) string {
	if name == everyone {
		return replace(name)
	}
	return Fit(name)
}

func replace(value string) string {
	hash := sha256.Sum256([]byte(value))
	kept := strings.ToValidUTF8(value[:min(len(value), keptBytes)], "?")
	return strings.ReplaceAll(kept, "\x00", "?") + "~" + hex.EncodeToString(hash[:16])
}

// Address returns the standard form of an IP address. An IPv4-mapped IPv6 address becomes the IPv4 address. The zone,
// which names a network interface, is removed.
func Address(ip string) (string, error) {
	a, err := netip.ParseAddr(ip)
	if err != nil {
		return "", fmt.Errorf("%.64q is not an IP address", ip)
	}
	return a.Unmap().WithZone("").String(), nil
}
