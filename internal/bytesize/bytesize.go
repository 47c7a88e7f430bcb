// Package bytesize parses and formats byte sizes in command-line flags.
package bytesize

import (
	"errors"
	"math"
	"strconv"
	"strings"
)

// Size is a flag value that holds a byte size, such as 32MiB or 1048576.
type Size int

var byteUnits = []struct {
	name string
	size int
}{{"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}}

// String implements pflag.Value.
func (s *Size) String() string {
	for _, u := range byteUnits {
		if n := int(*s); n != 0 && n%u.size == 0 {
			return strconv.Itoa(n/u.size) + u.name
		}
	}
	return strconv.Itoa(int(*s))
}

// Set implements pflag.Value.
func (s *Size) Set(text string) error {
	digits := text
	unit := 1
	for _, u := range byteUnits {
		if rest, ok := strings.CutSuffix(text, u.name); ok {
			digits = rest
			unit = u.size
		}
	}

	n, err := strconv.Atoi(strings.TrimSpace(digits))
	if err != nil || n < 0 || n > math.MaxInt/unit {
		return errors.New("use a number of bytes, or one with KiB, MiB or GiB, such as 32MiB")
	}

	*s = Size(n * unit)
	return nil
}

// Type implements pflag.Value.
func (*Size) Type() string { return "size" }
