package audit

import "testing"

func TestSanitizeHidesEveryKindOfCredential(t *testing.T) {
	for _, prefix := range []string{"hfk_", "hfc_", "hfs_", "hfr_", "hft_", "hfw_", "whsec_", "eyJ"} {
		if got := sanitize("see " + prefix + "0123456789abcdef0123"); got != "see "+hidden {
			t.Errorf("sanitize() of a secret with the prefix %s = %q, want it hidden", prefix, got)
		}
	}
}
