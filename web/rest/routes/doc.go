// Package routes is what grpc-gateway generates from the .proto files and api/rest.yaml. `make proto` regenerates it.
package routes

//go:generate sh -c "protoc -I ../../../api --grpc-gateway_out=. --grpc-gateway_opt=paths=source_relative,standalone=true,omit_package_doc=true,grpc_api_configuration=../../../api/rest.yaml ../../../api/*.proto"
//go:generate sh -c "sed -i 's/^package api/package routes/' *.pb.gw.go"
