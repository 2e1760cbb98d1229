# Defines Synod::synod (shared) and Synod::static.
if(TARGET Synod::synod)
  return()
endif()

get_filename_component(_synod_prefix "${CMAKE_CURRENT_LIST_DIR}/../../.." ABSOLUTE)
add_library(Synod::synod SHARED IMPORTED)
add_library(Synod::static STATIC IMPORTED)
set_target_properties(Synod::synod PROPERTIES IMPORTED_LOCATION "${_synod_prefix}/lib/libsynod.so.0")
set_target_properties(Synod::static PROPERTIES IMPORTED_LOCATION "${_synod_prefix}/lib/libsynod.a")
set_target_properties(Synod::synod Synod::static PROPERTIES
  INTERFACE_INCLUDE_DIRECTORIES "${_synod_prefix}/include"
  INTERFACE_LINK_LIBRARIES "pthread;dl;m;rt")
unset(_synod_prefix)
