package process

// InstallOpenAPIGenerator is like InstallS3, for a program that generates a client from an OpenAPI document.
func InstallOpenAPIGenerator() (string, error) {
	return install("github.com/oapi-codegen/oapi-codegen/v2/cmd/oapi-codegen", "v2.9.0")
}
