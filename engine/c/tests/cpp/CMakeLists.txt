cmake_minimum_required(VERSION 4.4)
project(wrapper CXX)

find_package(Synod REQUIRED)
add_executable(wrapper wrapper.cpp)
# Warnings in the headers count too.
set_target_properties(wrapper PROPERTIES CXX_STANDARD 23 CXX_EXTENSIONS OFF NO_SYSTEM_FROM_IMPORTED ON)
target_link_libraries(wrapper PRIVATE Synod::static)
