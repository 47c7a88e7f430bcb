package links

import "strings"

// Folder returns the path of the base URL with a slash only at its end, such as "go/", or "" if it has none.
func (d *Domain) Folder() string {
	_, rest, _ := strings.Cut(d.GetBaseUrl(), "://")
	if _, folder, _ := strings.Cut(rest, "/"); folder != "" {
		return folder + "/"
	}
	return ""
}
