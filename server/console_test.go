package server

import (
	"crypto/x509"
	"net"
	"testing"
)

func TestAdvertisedHTTP(t *testing.T) {
	for text, want := range map[string]string{
		"https://Firn.example:443/": "https://firn.example", "http://[::1]:7480": "http://[::1]:7480",
		"firn.example:7480": "", "https://firn.example/firn": "", "https://u@firn.example": "", "https://": "", "%": "",
	} {
		if got, err := (ConsoleConfig{URL: text}).origin(); got != want || (err != nil) != (want == "") {
			t.Errorf("%s: %q, %v", text, got, err)
		}
	}
}

func TestLinkHasNameOfCertificate(t *testing.T) {
	leaf := &x509.Certificate{DNSNames: []string{"localhost", "*.example.com", "firn.example"},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1), net.IPv4(192, 0, 2, 1)}}
	for host, want := range map[string]string{"192.0.2.1": "192.0.2.1", "a.example.com": "a.example.com",
		"127.0.0.1": "firn.example", "192.0.2.2": "firn.example"} {
		if got := nameIn(leaf, host); got != want {
			t.Errorf("%s: %s, want %s", host, got, want)
		}
	}
}
