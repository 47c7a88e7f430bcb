package cli

import (
	"errors"
	"strconv"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"
)

var errInvalidDuration = errors.New("use a duration such as 500ms, 24h or 7d, or a number of seconds")

// Duration is a flag value that accepts the formats of ParseDuration or a plain number of seconds.
type Duration time.Duration

// Set implements pflag.Value.
func (d *Duration) Set(text string) error {
	if _, err := strconv.ParseFloat(text, 64); err == nil {
		text += "s"
	}

	value, err := ParseDuration(text)
	if err != nil {
		return errInvalidDuration
	}

	*d = Duration(value)
	return nil
}

func (d *Duration) String() string {
	if *d == 0 {
		return "0" // so that the help shows no default
	}
	return FormatDuration(time.Duration(*d))
}

// Type implements pflag.Value.
func (*Duration) Type() string { return "duration" }

// Seconds is a flag value that accepts the same formats as Duration and stores the result in seconds.
type Seconds float64

// Set implements pflag.Value.
func (s *Seconds) Set(text string) error {
	var d Duration
	err := d.Set(text)
	*s = Seconds(time.Duration(d).Seconds())
	return err
}

func (s *Seconds) String() string { return new(Duration(float64(*s) * float64(time.Second))).String() }

// Type implements pflag.Value.
func (*Seconds) Type() string { return "duration" }

// ParseTimeFlag parses the value of the named flag as ParseTime does, and returns a usage error if it is invalid. It returns nil for
// an empty value. If past is true, it also accepts the age 0.
func ParseTimeFlag(name, text string, past bool) (*timestamppb.Timestamp, error) {
	if text == "" {
		return nil, nil
	}
	if age, err := ParseDuration(text); err == nil && age == 0 && past {
		return timestamppb.Now(), nil
	}

	at, err := ParseTime(text, past)
	if err != nil {
		return nil, UsageErrorf("--%s %q: %w", name, text, err)
	}
	return timestamppb.New(at), nil
}
