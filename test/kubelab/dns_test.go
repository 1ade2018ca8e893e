//go:build suites

package kubelab

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

// serveNames stands in for CoreDNS. It has only A records.
func serveNames(conn net.PacketConn) error {
	packet := make([]byte, 4096)
	for {
		n, from, err := conn.ReadFrom(packet)
		if err != nil {
			return err
		}
		var query dnsmessage.Message
		if query.Unpack(packet[:n]) != nil || len(query.Questions) != 1 {
			continue
		}
		q := query.Questions[0]
		answer := dnsmessage.Message{Questions: query.Questions,
			Header: dnsmessage.Header{ID: query.ID, Response: true, Authoritative: true, RecursionAvailable: true}}
		answer.RCode = dnsmessage.RCodeNameError
		addresses, err := lookUp(q.Name.String())
		if err != nil {
			answer.RCode = dnsmessage.RCodeServerFailure
		}
		for _, text := range addresses {
			if a, _ := netip.ParseAddr(text); a.Is4() {
				answer.RCode = dnsmessage.RCodeSuccess
				if q.Type == dnsmessage.TypeA {
					answer.Answers = append(answer.Answers, dnsmessage.Resource{Body: &dnsmessage.AResource{A: a.As4()},
						Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}})
				}
			}
		}
		if packed, err := answer.Pack(); err == nil {
			conn.WriteTo(packed, from)
		}
	}
}

// lookUp knows the nodes, the Services, A-B-C-D.lab, and firn.lab for three servers that a test starts.
func lookUp(name string) ([]string, error) {
	if name == "firn.lab." {
		return []string{"10.77.0.2", "10.77.0.3", "10.77.0.4"}, nil
	}
	if address, ok := strings.CutSuffix(name, ".lab."); ok {
		return []string{strings.ReplaceAll(address, "-", ".")}, nil
	}
	for _, n := range allNodes {
		if name == n.name+"." {
			return []string{n.ip}, nil
		}
	}
	service, ok := strings.CutSuffix(name, ".svc.cluster.local.")
	if labels := strings.Split(service, "."); ok && len(labels) == 2 {
		return serviceAddresses(labels[0], labels[1])
	}
	return nil, nil
}

func serviceAddresses(name, namespace string) (addresses []string, err error) {
	var service struct{ Spec struct{ ClusterIP string } }
	if err := readAPI("/api/v1/namespaces/"+namespace+"/services/"+name, &service); err != nil {
		return nil, err
	}
	if service.Spec.ClusterIP != "None" {
		return []string{service.Spec.ClusterIP}, nil
	}
	var list struct {
		Items []struct {
			Endpoints []struct {
				Addresses  []string
				Conditions struct{ Ready bool }
			}
		}
	}
	err = readAPI("/apis/discovery.k8s.io/v1/namespaces/"+namespace+
		"/endpointslices?labelSelector=kubernetes.io/service-name="+name, &list)
	for _, slice := range list.Items {
		for _, e := range slice.Endpoints {
			if e.Conditions.Ready {
				addresses = append(addresses, e.Addresses...)
			}
		}
	}
	return addresses, err
}

var apiClient = &http.Client{Timeout: time.Minute,
	Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}

// readAPI reads an object from the API server, at a small part of kubectl's cost. If there is no such
// object, it leaves into as it is.
func readAPI(path string, into any) error {
	request, err := http.NewRequest(http.MethodGet, "https://"+hostIP+":6443"+path, nil)
	if err != nil {
		return err
	}
	request.Header.Set("Authorization", "Bearer admin")
	response, err := apiClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	switch response.StatusCode {
	case http.StatusOK:
		return json.NewDecoder(response.Body).Decode(into)
	case http.StatusNotFound:
		return nil
	}
	return fmt.Errorf("GET %s: %s", path, response.Status)
}
