package datadir

import (
	"errors"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
)

func TestDamageFoundWhileRunningIsReportedWithAdvice(t *testing.T) {
	found := errors.New(pebble.DataCorruptionInfo{Path: "1.sst", Details: errors.New("checksum mismatch")}.String())
	if why := WithAdvice("d", found).Error(); !strings.Contains(why, "checksum mismatch") || !strings.Contains(why, "directory d is damaged") {
		t.Errorf("damage: %s", why)
	}

	full := errors.New("no space left on device")
	if why := WithAdvice("d", full); why != full { //nolint:errorlint // the error must not be wrapped
		t.Errorf("a full disk: %v", why)
	}
}
