package visitor

import "strings"

const maxHostBytes = 100

// Referrer returns the host in a Referer header, in lower case and without "www.". It returns "direct" for an empty
// header, and "" for one without a usable host. The result may share memory with the header.
func Referrer(header string) string {
	if header == "" {
		return "direct"
	}

	_, host, _ := strings.Cut(header, "://")
	host = before(host, "/?#")

	host = before(host[strings.LastIndexByte(host, '@')+1:], ":")
	host = strings.TrimPrefix(strings.ToLower(host), "www.")
	if len(host) > maxHostBytes || strings.Trim(host, letters+"0123456789.-_") != "" {
		return ""
	}
	return host
}

// Language returns the first language of an Accept-Language header without its region, or "". The result may share
// memory with the header.
func Language(header string) string {
	tag := strings.ToLower(strings.TrimSpace(before(header, ",;-_")))
	if len(tag) < 2 || len(tag) > 3 || strings.Trim(tag, letters) != "" {
		return ""
	}
	return tag
}

const letters = "abcdefghijklmnopqrstuvwxyz"

// before returns the part of s before the first of the separators.
func before(s, separators string) string {
	if i := strings.IndexAny(s, separators); i >= 0 {
		return s[:i]
	}
	return s
}
