package links

import "strings"

// Folder returns the path of the base URL with a trailing but no leading slash, such as "go/", or "" if there is no path.
func (d *Domain) Folder() string {
	_, rest, _ := strings.Cut(d.GetBaseUrl(), "://")
	if _, folder, _ := strings.Cut(rest, "/"); folder != "" {
		return folder + "/"
	}
	return ""
}
