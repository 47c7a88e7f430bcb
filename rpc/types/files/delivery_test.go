package files

import (
	"net/http"
	"net/url"
	"path"
	"strings"
	"testing"
	"time"
)

// sign requests a signed URL for one file of the space "s". fields are further JSON fields, each with a leading comma.
func (n *node) sign(id, fields string) response {
	return n.doJSON("POST", "/spaces/s/signed-urls", `{"file_ids": [%q]%s}`, id, fields)
}

func (n *node) getSigned(id, fields string) response {
	return n.doPublic("GET", n.sign(id, fields).field("urls.0"), nil)
}

func TestSignedURLsAreStableAndCacheableUntilTheyExpire(t *testing.T) {
	withNode(t, func(n *node) {
		first := n.put("", []byte("first"))
		second := n.put("", []byte("second"))
		n.doJSON("PUT", "/files/"+first+"/derived/thumbnail.jpg", "small").wantStatus(http.StatusOK)
		n.advance(time.Second)

		both := n.doJSON("POST", "/spaces/s/signed-urls", `{"file_ids": [%q, %q], "expires_in": 60}`, first, second).wantFields("expires_at", "2000-01-01T00:01:15Z")
		n.doPublic("GET", both.field("urls.0"), nil).wantStatus(http.StatusOK, "Cache-Control", "private, max-age=74").wantBody([]byte("first"))
		n.doPublic("GET", both.field("urls.1"), nil, "Range", "bytes=3-").wantStatus(http.StatusPartialContent).wantBody([]byte("ond"))
		n.getSigned(first, `, "derived": "thumbnail.jpg"`).wantBody([]byte("small"))
		n.getSigned(second, `, "derived": "thumbnail.jpg"`).wantStatus(http.StatusNotFound, "Cache-Control", "no-store")

		n.advance(10 * time.Second)
		n.sign(first, `, "expires_in": 60`).wantFields("urls.0", both.field("urls.0"))
		n.advance(65 * time.Second)
		n.doPublic("GET", both.field("urls.0"), nil).wantStatus(http.StatusForbidden)
	})
}

func TestSignedURLGrantsNothingElse(t *testing.T) {
	withNode(t, func(n *node) {
		id := n.put("owner=ann", []byte("hello"))
		link := n.sign(id, `, "filename": "a.txt"`).field("urls.0")
		token := path.Base(link)

		for i := len(link) - len(token); i < len(link); i++ {
			if link[i] != 'A' {
				n.doPublic("GET", link[:i]+"A"+link[i+1:], nil).wantStatus(http.StatusForbidden)
			}
		}
		n.doPublic("GET", link+"?disposition=inline&content_type=text/html", nil).
			wantStatus(http.StatusOK, "Content-Type", "text/plain", "Content-Disposition", "attachment; filename=a.txt")

		ticket := n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann"}`).field("ticket")
		n.doPublic("GET", "/signed/"+ticket, nil).wantStatus(http.StatusForbidden)
		n.doPublic("GET", "/files/"+id+"?ticket="+token, nil).wantStatus(http.StatusUnauthorized)

		n.doJSON("PUT", "/spaces/other", "{}").wantStatus(http.StatusOK)
		n.withGrant("admin:files:other", func() {
			n.sign(id, "").wantStatus(http.StatusForbidden)
			foreign := n.doJSON("POST", "/spaces/other/signed-urls", `{"file_ids": [%q]}`, id).field("urls.0")
			n.doPublic("GET", foreign, nil).wantStatus(http.StatusNotFound)
		})
	})
}

func TestSignedURLFollowsTheStateOfItsFileAndKey(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["scan"]`)
		for verdict, want := range map[string]int{"clean": http.StatusOK, "infected": http.StatusForbidden} {
			id := n.put("", []byte("hello"))
			link := n.sign(id, "").field("urls.0")
			n.doPublic("GET", link+"?unscanned=true", nil).wantStatus(http.StatusForbidden, "Retry-After", "2")
			n.doJSON("POST", "/files/"+id+"/steps/scan", `{"state": %q}`, verdict).wantStatus(http.StatusOK)
			n.doPublic("GET", link, nil).wantStatus(want)
			n.do("DELETE", "/files/"+id, nil).wantStatus(http.StatusOK)
			n.doPublic("GET", link, nil).wantStatus(http.StatusNotFound)
		}

		n.putSpace(`"steps": []`)
		link := n.sign(n.put("", []byte("hello")), "").field("urls.0")
		for i, want := range []int{http.StatusOK, http.StatusForbidden} {
			revokePrevious := i == 1
			_, err := n.service.RotateSigningKey(n.t.Context(), revokePrevious)
			n.must(err)
			n.doPublic("GET", link, nil).wantStatus(want)
		}
	})
}

func TestApplicationChoosesTypeAndDispositionWithinSafeBounds(t *testing.T) {
	withNode(t, func(n *node) {
		page := n.put("owner=ann", []byte("<html><script>alert(1)</script>"))
		n.getSigned(page, `, "disposition": "inline"`).wantStatus(http.StatusOK, "Content-Disposition", "attachment", "Content-Security-Policy", "sandbox")
		n.getSigned(page, `, "disposition": "inline", "content_type": "text/plain; charset=UTF-8"`).
			wantStatus(http.StatusOK, "Content-Disposition", "inline", "Content-Type", "text/plain; charset=utf-8", "X-Content-Type-Options", "nosniff")
		n.getSigned(n.put("", []byte("%PDF-1.4")), `, "disposition": "inline"`).wantStatus(http.StatusOK, "Content-Disposition", "inline")
		n.getSigned(n.put("", []byte(pngHeader)), `, "disposition": "attachment"`).wantStatus(http.StatusOK, "Content-Disposition", "attachment")

		for _, unsafe := range []string{"TEXT/HTML", "text/html; charset=utf-8", "image/svg+xml", "video/x+xml", "text/xsl", "video/mp4,text/html", "multipart/x-mixed-replace", "*/*"} {
			n.sign(page, `, "content_type": "`+unsafe+`"`).wantStatus(http.StatusBadRequest)
			n.doJSON("PATCH", "/files/"+page, `{"served_type": %q}`, unsafe).wantStatus(http.StatusBadRequest)
		}

		ticket := n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann"}`).field("ticket")
		n.doPublic("PATCH", "/files/"+page, strings.NewReader(`{"served_type": "text/css"}`), "Authorization", "Bearer "+ticket).wantStatus(http.StatusForbidden)
		n.doJSON("PATCH", "/files/"+page, `{"served_type": "text/javascript"}`).wantFields("served_type", "text/javascript", "content_type", "text/html")
		n.content(page).wantStatus(http.StatusOK, "Content-Type", "text/javascript")
		n.do("GET", "/files/"+page+"/content", nil, "Service-Worker", "script").wantStatus(http.StatusForbidden)
		n.doJSON("PATCH", "/files/"+page, `{"served_type": null}`).wantFields("served_type", "")
	})
}

func TestDownloadNameHasASCIIFallbackAndTheExtensionOfAnAllowedType(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"types": ["application/pdf"]`)
		for name, want := range map[string]string{
			"invoice.bat": "filename=invoice.bat.pdf",
			"Invoice.PDF": "filename=Invoice.PDF",
			"résumé.pdf":  "filename=resume.pdf; filename*=utf-8''r%C3%A9sum%C3%A9.pdf",
		} {
			id := n.put("name="+url.QueryEscape(name), []byte("%PDF-1.4"))
			n.content(id).wantStatus(http.StatusOK, "Content-Disposition", "attachment; "+want)
			n.getSigned(id, `, "filename": "a.hta"`).wantStatus(http.StatusOK, "Content-Disposition", "attachment; filename=a.hta.pdf")
		}
	})
}

func TestShareCountsDownloadsRatherThanRequests(t *testing.T) {
	withNode(t, func(n *node) {
		shares := "/files/" + n.put("", []byte("hello")) + "/shares"
		link := n.doJSON("POST", shares, `{"max_downloads": 1}`).field("url")
		n.doPublic("GET", link, nil, "If-None-Match", "*").wantStatus(http.StatusNotModified)
		n.doPublic("GET", link, nil, "If-Match", `"other"`).wantStatus(http.StatusPreconditionFailed)
		n.doPublic("GET", link, nil, "Range", "bytes=100-").wantStatus(http.StatusRequestedRangeNotSatisfiable)
		n.doPublic("GET", link, nil).wantStatus(http.StatusOK)

		n.doJSON("POST", shares, "{}").wantStatus(http.StatusOK) // prunes the file's shares
		n.doPublic("GET", link, nil, "Range", "bytes=3-").wantStatus(http.StatusPartialContent).wantBody([]byte("lo"))
		n.doPublic("GET", link, nil, "Range", "bytes=3-", "User-Agent", "another").wantStatus(http.StatusGone)
		n.doPublic("GET", link, nil).wantStatus(http.StatusGone)

		n.advance(time.Hour)
		n.doPublic("GET", link, nil, "Range", "bytes=3-").wantStatus(http.StatusGone)
	})
}

func TestTicketForZeroBytesIsRejected(t *testing.T) {
	withNode(t, func(n *node) {
		n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann", "max_bytes": 0}`).wantStatus(http.StatusBadRequest)
	})
}
